//! Remembers the names that each spec has recently failed to resolve, for `conduct why`.

use std::time::{Duration, Instant};

use conduct_model::{SortedMap, SpecId};

const NAMES_MAX: usize = 5;
const FAILURE_TTL: Duration = Duration::from_secs(600);

/// The names of each spec, oldest first.
#[derive(Default)]
pub(crate) struct FailedLookups(SortedMap<SpecId, Vec<(String, Instant)>>);

impl FailedLookups {
    /// A resolver retries a name with its search domains, so these count as the name itself.
    pub(crate) fn record(&mut self, spec: SpecId, name: &str, is_found: bool) {
        if is_found && !self.0.contains_key(&spec) {
            return;
        }

        let names = self.0.entry(spec).or_default();
        let known = names.iter().position(|(known, _)| {
            name.strip_prefix(known.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        });
        let name = known.map_or_else(|| name.to_owned(), |index| names.remove(index).0);
        names.extend((!is_found).then(|| (name, Instant::now())));
        names.drain(..names.len().saturating_sub(NAMES_MAX));
        self.0.retain(|_, names| names.last().is_some_and(|(_, at)| at.elapsed() < FAILURE_TTL));
    }

    pub(crate) fn of(&self, spec: SpecId) -> Vec<String> {
        let recent =
            self.0.get(&spec).into_iter().flatten().filter(|(_, at)| at.elapsed() < FAILURE_TTL);
        recent.map(|(name, _)| name.clone()).collect()
    }
}
