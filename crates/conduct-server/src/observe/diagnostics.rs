//! What a daemon tells about itself: its newest log lines, for log targets and for the support bundle.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use conduct_api::SupportFile;
use conduct_model::Wall;
use tokio::sync::watch;

use crate::base::clock;

const LINES_MAX: usize = 2_000;
const BYTES_MAX: usize = 512 * 1024;
const LINE_BYTES_MAX: usize = 4 * 1024;

#[derive(Clone, Debug)]
pub(crate) struct DaemonLine {
    /// Counts from 1 since the start of the daemon.
    pub(crate) number: u64,
    pub(crate) at: Wall,
    /// JSON.
    pub(crate) text: String,
}

/// The newest lines of the daemon's own log. Each write is one line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DaemonLog;

impl DaemonLog {
    /// With the sum of their lengths.
    fn lines() -> MutexGuard<'static, (VecDeque<DaemonLine>, usize)> {
        static LINES: Mutex<(VecDeque<DaemonLine>, usize)> = Mutex::new((VecDeque::new(), 0));
        LINES.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn after(number: u64) -> Vec<DaemonLine> {
        let (lines, _) = &*DaemonLog::lines();
        lines.range(lines.partition_point(|it| it.number <= number)..).cloned().collect()
    }
}

impl io::Write for DaemonLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text =
            String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]).trim_end().to_owned();
        let (lines, bytes) = &mut *DaemonLog::lines();
        *bytes += text.len();
        lines.push_back(DaemonLine {
            number: lines.back().map_or(1, |it| it.number + 1),
            at: clock::wall(),
            text,
        });
        while lines.len() > LINES_MAX || *bytes > BYTES_MAX {
            *bytes -= lines.pop_front().map_or(0, |it| it.text.len());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// This node's part of a support bundle.
#[derive(Clone)]
pub(crate) struct Diagnostics {
    /// Set when the control API serves.
    pub(crate) http: watch::Receiver<Option<Arc<crate::http::Server>>>,
    pub(crate) settings: String,
}

impl Diagnostics {
    pub(crate) async fn files(&self) -> Vec<SupportFile> {
        let kernel = std::fs::read_to_string("/proc/version").unwrap_or_else(|it| it.to_string());
        let mut files = vec![
            (
                "version.txt",
                format!(
                    "conductd {} {}\n{kernel}",
                    env!("CARGO_PKG_VERSION"),
                    std::env::consts::ARCH
                ),
            ),
            ("settings.txt", self.settings.clone()),
            ("daemon.log", DaemonLog::after(0).into_iter().map(|it| it.text + "\n").collect()),
        ];
        let http = self.http.borrow().clone();
        if let Some(http) = http {
            files.push(("metrics.txt", http.metrics().await));
        }
        files.into_iter().map(|(path, text)| SupportFile { path: path.to_owned(), text }).collect()
    }
}
