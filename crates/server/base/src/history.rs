//! What this node and its services have used in the last hour, and the requests of rollouts. It is for
//! the console. Prometheus is the place for more.
//!
//! The file `curves` in the state folder has a line of JSON for each slot. Lines are appended without a
//! sync, because a lost or damaged line is only a gap in a curve.

use std::collections::VecDeque;
use std::fs;
use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, SortedMap, Traffic, Wall};
use conduct_net::Sender;
use serde::{Deserialize, Serialize};

use crate::app::App;
use crate::peer_access::Need;
use crate::peers::PeerRequest;
use crate::state_dir::{DiskError, open_file, replace_file};

pub const SLOT_MILLIS: u64 = 10_000;
const SPAN_MILLIS: u64 = 3_600_000;
/// The machine and its services. Further services get no curve from this node.
const CURVES_MAX: usize = 512;
/// After so many appended lines, the file is written again without the slots that are too old.
const APPENDED_LINES_MAX: u64 = SPAN_MILLIS / SLOT_MILLIS;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Subject {
    Machine,
    /// All releases with this system and name.
    Service(String, String),
    /// The requests during its rollout. They are not in the file.
    Release(BundleId),
}

impl Subject {
    pub fn service(release: &Descriptor) -> Subject {
        Subject::Service(release.system.name.to_string(), release.name.clone())
    }
}

/// Asks a node for the sums of these subjects.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HistoryRequest {
    pub subjects: Vec<Subject>,
    pub since: Wall,
}

/// Ten seconds of a subject.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    /// Thousandths of a processor.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub traffic: Traffic,
}

impl Sample {
    pub fn add(&mut self, other: &Sample) {
        self.cpu_millis = self.cpu_millis.saturating_add(other.cpu_millis);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.traffic.add(&other.traffic);
    }
}

pub type Slot = SortedMap<Subject, Sample>;

#[derive(Debug)]
pub struct History {
    /// With their beginnings, oldest first.
    slots: Mutex<VecDeque<(Wall, Slot)>>,
    file: PathBuf,
    /// `None` if the end of the file may be damaged.
    appended_lines: Mutex<Option<u64>>,
}

/// All nodes begin their slots at the same times, so that the samples of several can be added.
fn slot_of(time: Wall) -> Wall {
    Wall::from_millis(time.as_millis() / SLOT_MILLIS * SLOT_MILLIS)
}

fn encode_line((at, slot): &(Wall, Slot)) -> String {
    let curves = slot.iter().filter(|(it, _)| !matches!(it, Subject::Release(_)));
    serde_json::to_string(&(at, Vec::from_iter(curves))).expect("samples are JSON") + "\n"
}

impl History {
    pub fn load(file: PathBuf) -> History {
        let bytes = fs::read(&file).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(%error, "could not read the curves of the console");
            }
            Vec::new()
        });
        let history = History { slots: Mutex::default(), file, appended_lines: Mutex::new(None) };
        let mut damaged_lines = 0;
        for line in bytes.split(|it| *it == b'\n').filter(|it| !it.is_empty()) {
            match serde_json::from_slice::<(Wall, Vec<(Subject, Sample)>)>(line) {
                Ok((at, samples)) => history.change(at, |slot| slot.extend(samples)),
                Err(_) => damaged_lines += 1,
            }
        }
        if damaged_lines > 0 {
            tracing::warn!(damaged_lines, "the curves of the console have lost samples");
        }
        history
    }

    fn slots(&self) -> MutexGuard<'_, VecDeque<(Wall, Slot)>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, now: Wall, change: impl FnOnce(&mut Slot)) {
        let (mut slots, begin) = (self.slots(), slot_of(now));
        if slots.back().is_none_or(|(newest, _)| *newest != begin) {
            // The clock may have been set back.
            slots.retain(|(at, _)| *at < begin && begin.as_millis() - at.as_millis() < SPAN_MILLIS);
            slots.push_back((begin, Slot::new()));
        }
        change(&mut slots.back_mut().expect("the present slot was added").1);
    }

    pub fn add_traffic(&self, now: Wall, counts: &[(BundleId, Traffic)]) {
        self.change(now, |slot| {
            for (bundle, traffic) in counts {
                slot.entry(Subject::Release(*bundle)).or_default().traffic.add(traffic);
            }
        });
    }

    pub fn add_samples(&self, now: Wall, samples: Slot) {
        if samples.len() > CURVES_MAX {
            tracing::warn!(CURVES_MAX, "some services get no curve, because the node has too many");
        }
        self.change(now, |slot| slot.extend(samples.into_iter().take(CURVES_MAX)));
    }

    /// Writes the newest slot to the file. It blocks.
    pub fn save(&self) -> Result<(), DiskError> {
        let mut appended = self.appended_lines.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(lines) = appended.take().filter(|it| *it < APPENDED_LINES_MAX) {
            let line = self.slots().back().map(encode_line).unwrap_or_default();
            let mut file = open_file(&self.file)?;
            file.seek(SeekFrom::End(0))
                .and_then(|_| file.write_all(line.as_bytes()))
                .map_err(DiskError::at("write", &self.file))?;
            *appended = Some(lines + 1);
        } else {
            let slots = self.slots().clone();
            replace_file(&self.file, &slots.iter().map(encode_line).collect::<String>())?;
            *appended = Some(0);
        }
        Ok(())
    }

    fn read(&self, request: &HistoryRequest) -> Vec<(Wall, Sample)> {
        let sum = |(at, slot): &(Wall, Slot)| {
            let mut samples = request.subjects.iter().filter_map(|it| slot.get(it));
            let mut sum = samples.next()?.clone();
            samples.for_each(|it| sum.add(it));
            Some((*at, sum))
        };
        self.slots()
            .iter()
            .filter(|(at, _)| *at >= slot_of(request.since))
            .filter_map(sum)
            .collect()
    }
}

impl PeerRequest for HistoryRequest {
    const NAME: &'static str = "history";
    type Response = Vec<(Wall, Sample)>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        Ok(app.part::<History>().read(&self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_over_a_restart_and_a_damaged_line_loses_only_its_slot() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("curves");
        let services = ["shop-web", "shop-db"].map(|it| Subject::Service("shop".into(), it.into()));
        let sample = Sample { cpu_millis: 250, memory_bytes: 100, ..Sample::default() };
        let add = |history: &History, slot: u64| {
            let subjects = services.iter().cloned().chain([Subject::Machine]);
            let samples = subjects.map(|it| (it, sample.clone())).collect();
            history.add_samples(Wall::from_millis(slot * SLOT_MILLIS + 7), samples);
            history.save().unwrap();
        };
        let request = HistoryRequest { subjects: services.to_vec(), since: Wall::default() };
        let history = History::load(file.clone());
        (1..1_000).for_each(|slot| add(&history, slot));
        let samples = History::load(file.clone()).read(&request);
        assert_eq!((samples.len(), &samples), (360, &history.read(&request)));
        assert_eq!(samples[359].0, Wall::from_millis(999 * SLOT_MILLIS));
        assert!(samples.iter().all(|(_, it)| (it.cpu_millis, it.memory_bytes) == (500, 200)));

        let text = fs::read_to_string(&file).unwrap();
        assert!(text.lines().count() <= 720);
        fs::write(&file, &text[..text.len() - 9]).unwrap();
        add(&History::load(file.clone()), 1_000);
        let samples = History::load(file).read(&request);
        let newest = samples.iter().rev().take(2).map(|(at, _)| at.as_millis() / SLOT_MILLIS);
        assert_eq!(Vec::from_iter(newest), [1_000, 998]);
    }
}
