//! [`PerBundle`]: what a task derives from each bundle of the view, updated for those that have changed.

use std::sync::Arc;

use conduct_model::{BundleId, SortedMap};
use conduct_node::View;

pub struct PerBundle<T> {
    /// Reads only what [`View::changed_bundles`] compares. The view has the bundle.
    derive: fn(&View, BundleId) -> Vec<T>,
    view: Option<Arc<View>>,
    items: SortedMap<BundleId, Vec<T>>,
}

/// The items of the bundles whose items have changed.
pub struct Replaced<T> {
    pub before: Vec<T>,
    pub now: Vec<T>,
}

impl<T: Clone + PartialEq> PerBundle<T> {
    pub fn new(derive: fn(&View, BundleId) -> Vec<T>) -> PerBundle<T> {
        PerBundle { derive, view: None, items: SortedMap::new() }
    }

    pub fn follow(&mut self, view: &Arc<View>) -> Replaced<T> {
        let changed = match self.view.replace(Arc::clone(view)) {
            Some(before) => view.changed_bundles(&before),
            None => view.bundles.keys().copied().collect(),
        };
        let mut replaced = Replaced { before: Vec::new(), now: Vec::new() };
        for id in changed {
            let before = self.items.remove(&id).unwrap_or_default();
            let now = view.bundles.get(&id).map_or_else(Vec::new, |_| (self.derive)(view, id));
            if now != before {
                replaced.before.extend(before);
                replaced.now.extend(now.iter().cloned());
            }
            self.items.extend((!now.is_empty()).then_some((id, now)));
        }
        replaced
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> + Clone {
        self.items.values().flatten()
    }
}
