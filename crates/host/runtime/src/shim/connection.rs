//! Lines of JSON between a shim and the daemon, or its prober.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::protocol::LINE_BYTES_MAX;

pub(crate) struct Connection<S = UnixStream> {
    pub(crate) stream: S,
    pub(crate) received: Vec<u8>,
}

impl<S: Write> Connection<S> {
    pub(crate) fn send(&mut self, message: &impl Serialize) -> bool {
        let Ok(mut line) = serde_json::to_vec(message) else {
            return true;
        };
        line.push(b'\n');
        self.stream.write_all(&line).is_ok()
    }
}

impl<S: Read> Connection<S> {
    /// Reads messages. Returns whether the connection is still open.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self, messages: &mut Vec<T>) -> bool {
        let mut chunk = [0; 4096];
        let is_open = loop {
            match self.stream.read(&mut chunk) {
                Ok(0) => break false,
                Ok(read) => self.received.extend_from_slice(&chunk[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break true,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break false,
            }
            if self.received.len() > LINE_BYTES_MAX {
                break false;
            }
        };
        while let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.received.drain(..=end).collect();
            // A newer daemon can send unknown messages.
            messages.extend(serde_json::from_slice::<T>(&line).ok());
        }
        is_open
    }
}
