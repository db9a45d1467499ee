//! [`AlertLog`]: the alerts of one node, in the replicated state.

use conduct_api::Alert;
use conduct_model::Wall;
use conduct_node::Object;
use serde::{Deserialize, Serialize};

/// Of one [`AlertLog`]. Ended alerts make room for new ones.
const ALERTS_MAX: usize = 100;

/// The alerts that fire, and those that have ended lately.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AlertLog(pub(crate) Vec<(Alert, Option<Wall>)>);

impl Object for AlertLog {
    const KIND: &'static str = "alerts";
}

impl AlertLog {
    pub(crate) fn update(&mut self, firing: Vec<Alert>, now: Wall, renews_messages: bool) {
        let is_same = |a: &Alert, b: &Alert| (&a.name, &a.subject) == (&b.name, &b.subject);
        for (known, ended) in self.0.iter_mut().filter(|(_, ended)| ended.is_none()) {
            match firing.iter().find(|it| is_same(it, known)) {
                Some(alert) if renews_messages => known.message.clone_from(&alert.message),
                Some(_) => {}
                None => *ended = Some(now),
            }
        }
        for alert in firing {
            if self.0.iter().all(|(it, ended)| ended.is_some() || !is_same(it, &alert)) {
                let oldest = self.0.iter().position(|(_, ended)| ended.is_some());
                if let Some(oldest) = oldest.filter(|_| self.0.len() >= ALERTS_MAX) {
                    self.0.remove(oldest);
                }
                self.0.extend((self.0.len() < ALERTS_MAX).then_some((alert, None)));
            }
        }
    }
}
