//! The transfer of a volume without a network, for fuzz targets. The thread must have entered a
//! runtime of tokio.

use std::fs;
use std::io::{self, Cursor};
use std::path::Path;

use tokio_util::sync::CancellationToken;

use crate::ids::OwnerMap;
use crate::transfer::{SentFiles, receive_tree, send_tree};
use crate::wire::Wire;

/// What a node sends of a folder.
pub fn send(folder: &Path) -> io::Result<Vec<u8>> {
    let sent = tempfile::NamedTempFile::new()?;
    let stream = tokio::fs::File::from_std(sent.reopen()?);
    let mut wire = Wire::new(Box::new(stream), CancellationToken::new());
    send_tree(&mut wire, folder, SentFiles::default(), true)?;
    fs::read(sent.path())
}

/// Receives any bytes into a folder. The files belong to the user of this process.
pub fn receive(bytes: &[u8], folder: &Path) -> io::Result<()> {
    let stream = tokio::io::join(Cursor::new(bytes.to_vec()), tokio::io::sink());
    let mut wire = Wire::new(Box::new(stream), CancellationToken::new());
    receive_tree(&mut wire, folder, &OwnerMap(None))
}
