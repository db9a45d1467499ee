//! Returns a mounted volume's free space to the node, although ext4 cannot shrink online.
//!
//! The *balloon* is a file next to the volume's data. It takes free blocks from the file system, and
//! fills them with zeros. Each copy then punches [`Holes`] into its image there. That changes no
//! content, so it is invisible to snapshots, resyncs and verification. To reuse the blocks, the copies
//! first allocate them again.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use conduct_io::errors::if_found;
use conduct_model::runtime::Holes;
use nix::libc;
use rustix::fs::{FallocateFlags, fallocate};

use crate::command::run;
use crate::disk::ignore_missing;

const FILE_NAME: &str = "balloon";
const SECTOR_BYTES: u64 = 512;
const CHUNK_BYTES: u64 = 128 << 10;
static ZEROS: [u8; CHUNK_BYTES as usize] = [0; _];

/// The balloon takes no more slices after this time, because growth and planned failovers wait for it.
const INFLATE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Balloon {
    file: File,
    device_bytes: u64,
}

/// Contiguous blocks of the balloon.
struct Extent {
    file_offset: u64,
    on_device: Range<u64>,
}

impl Extent {
    fn offset_in_file(&self, device_offset: u64) -> u64 {
        self.file_offset + (device_offset - self.on_device.start)
    }
}

impl Balloon {
    /// Opens the balloon of the file system on `device`, if it has one.
    pub(crate) fn find(mount_point: &Path, device: &Path) -> io::Result<Option<Balloon>> {
        if_found(Balloon::open(mount_point, device, 0))
    }

    pub(crate) fn create(mount_point: &Path, device: &Path) -> io::Result<Balloon> {
        if mount_point.metadata()?.dev() != device.metadata()?.rdev() {
            return Err(io::Error::other("the volume is no longer mounted"));
        }
        Balloon::open(mount_point, device, libc::O_CREAT)
    }

    fn open(mount_point: &Path, device: &Path, flags: i32) -> io::Result<Balloon> {
        // A replicated file system may have been written by the peer node, so it is untrusted.
        let flags = flags | libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let path = mount_point.join(FILE_NAME);
        let file = File::options().write(true).mode(0o600).custom_flags(flags).open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("its balloon is not a regular file"));
        }
        Ok(Balloon { file, device_bytes: File::open(device)?.seek(SeekFrom::End(0))? })
    }

    /// Returns those of `holes` that are still in the balloon, as a set for the device's current size.
    pub(crate) fn confirm(&self, holes: &Holes) -> io::Result<Holes> {
        Ok(self.whole_slices(&self.extents()?).intersection(holes))
    }

    /// Takes up to `bytes` of free space, or less once `is_needed` returns true. Returns `holes` and
    /// the slices that can now be added to them.
    pub(crate) fn inflate(
        &self,
        image: &Path,
        holes: &Holes,
        bytes: u64,
        is_needed: impl Fn() -> io::Result<bool>,
    ) -> io::Result<Holes> {
        let before = self.extents()?;
        let start = before.last().map_or(0, |last| last.offset_in_file(last.on_device.end));
        let inflate = || {
            if bytes > 0 {
                fallocate(&self.file, FallocateFlags::empty(), start, bytes)?;
            }
            let extents = self.extents()?;
            let image = File::open(image)?;
            let started_at = Instant::now();

            let mut zeroed = Vec::new();
            for slice in self.whole_slices(&extents).slices() {
                if holes.contains(&slice)
                    || started_at.elapsed() < INFLATE_TIMEOUT
                        && self.write_zeros(&image, &extents, &slice, &is_needed)?
                {
                    zeroed.push(slice);
                }
            }

            let holes = Holes::within(zeroed, self.device_bytes);
            self.free_blocks(&extents, &holes, start)?;
            Ok(holes)
        };
        inflate().or_else(|error| self.file.set_len(start).and(Err(error)))
    }

    /// Gives all blocks but `holes` back to the file system, if that is safe yet.
    pub(crate) fn deflate(&self, holes: &Holes) -> io::Result<()> {
        if holes.allows_deflation(self.device_bytes) {
            self.free_blocks(&self.extents()?, holes, 0)?;
        }
        Ok(())
    }

    fn whole_slices(&self, extents: &[Extent]) -> Holes {
        Holes::within(extents.iter().map(|extent| extent.on_device.clone()), self.device_bytes)
    }

    /// Overwrites what deleted files have left in `slice`. Returns `false` if it had to stop.
    fn write_zeros(
        &self,
        image: &File,
        extents: &[Extent],
        slice: &Range<u64>,
        is_needed: impl Fn() -> io::Result<bool>,
    ) -> io::Result<bool> {
        for extent in extents {
            let start = extent.on_device.start.max(slice.start);
            for chunk in chunks(start..extent.on_device.end.min(slice.end)) {
                if is_zero(image, &chunk)? {
                    continue;
                }
                if is_needed()? {
                    return Ok(false);
                }
                let zeros = &ZEROS[..(chunk.end - chunk.start) as usize];
                self.file.write_all_at(zeros, extent.offset_in_file(chunk.start))?;
            }
        }
        self.file.sync_data()?;
        Ok(true)
    }

    /// Removes the blocks outside of `holes` from the balloon, from the file offset `start` on.
    fn free_blocks(&self, extents: &[Extent], holes: &Holes, start: u64) -> io::Result<()> {
        for extent in extents {
            for gap in holes.gaps(extent.on_device.clone()) {
                let first = extent.offset_in_file(gap.start).max(start);
                punch(&self.file, first..extent.offset_in_file(gap.end))?;
            }
        }
        self.file.sync_all()
    }

    /// Lists the balloon's blocks in the order of the file.
    fn extents(&self) -> io::Result<Vec<Extent>> {
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd());
        let table = run("filefrag", &format!("-e -b{SECTOR_BYTES}"), &[path.as_ref()])?;
        let rows = table.lines().filter(|line| line.contains(".."));
        rows.map(|row| parse_extent(row).ok_or_else(|| ErrorKind::InvalidData.into())).collect()
    }
}

/// Parses `NUMBER: FIRST..LAST: FIRST..LAST: LENGTH: …`, with the sectors in the file and on the device.
fn parse_extent(row: &str) -> Option<Extent> {
    let fields = Vec::from_iter(row.split(':').flat_map(|field| field.split("..")));
    let bytes =
        |index: usize| fields.get(index)?.trim().parse::<u64>().ok()?.checked_mul(SECTOR_BYTES);
    let start = bytes(3)?;
    Some(Extent { file_offset: bytes(1)?, on_device: start..start.checked_add(bytes(5)?)? })
}

/// Returns the space that the balloon takes from a file system.
pub(crate) fn bytes(mount_point: &Path) -> io::Result<u64> {
    let balloon = if_found(mount_point.join(FILE_NAME).symlink_metadata())?;
    Ok(balloon.map_or(0, |balloon| balloon.blocks().saturating_mul(SECTOR_BYTES)))
}

/// Gives all blocks back to the file system. No copy may have holes.
pub(crate) fn remove(mount_point: &Path) -> io::Result<()> {
    ignore_missing(fs::remove_file(mount_point.join(FILE_NAME)))
}

pub(crate) fn require_zeros(image: &File, slice: &Range<u64>) -> io::Result<()> {
    for chunk in chunks(slice.clone()) {
        if !is_zero(image, &chunk)? {
            return Err(io::Error::other("the space that it should return holds data"));
        }
    }
    Ok(())
}

pub(crate) fn punch(file: &File, range: Range<u64>) -> io::Result<()> {
    if !range.is_empty() {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(file, flags, range.start, range.end - range.start)?;
    }
    Ok(())
}

fn chunks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(CHUNK_BYTES as usize).map(move |start| start..end.min(start + CHUNK_BYTES))
}

fn is_zero(image: &File, chunk: &Range<u64>) -> io::Result<bool> {
    let mut data = vec![0; (chunk.end - chunk.start) as usize];
    image.read_exact_at(&mut data, chunk.start)?;
    Ok(data == ZEROS[..data.len()])
}
