//! Replicated records. Each has a header and a payload. Merging only needs the header, so a node
//! can merge a record even if it does not know the payload type.
//!
//! The writer encodes a record once. Every node stores and sends the same bytes, so a node on an
//! older version forwards newer records unchanged.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use conduct_model::{Digest, NodeKey, ProjectName, SortedMap, SpecId};
use serde::de::{DeserializeOwned, Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::StateError;
use crate::clock::{Stamp, WriteId};
use crate::codec::{self, CodecError, malformed};

pub(crate) const PAYLOAD_BYTES_MAX: usize = 256 << 10;

/// Maximum payload size of the record that marks a spec as loaded. Lower than the limit for other
/// records, because a joining node may receive 10,000 such records within seconds.
const LOAD_BYTES_MAX: usize = 64 << 10;

const KEY_BYTES_MAX: usize = 1024;

/// The key of a replicated record. Keys of the same node sort together, so lists of records
/// compress well.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum RecordKey {
    /// Marks the spec as loaded. Each load request creates a separate record.
    Spec(SpecId),
    Node(NodeKey, NodeRecordKind),
    /// The assignment of a project's instances to nodes.
    Assignment(ProjectName),
    /// Key of the record that lists the writers pruned from the version vector.
    Forgotten,
    /// An operator-defined object, identified by kind and name.
    Object(Arc<str>, Arc<str>),
    /// An unrecognized record key written by a newer software version, kept as raw bytes.
    #[serde(skip)]
    Unknown(Arc<[u8]>),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum NodeRecordKind {
    /// The report that a node publishes about itself.
    Report,
    /// The most recent spec unloads requested through the node.
    Unloads,
    /// One page of the node's instance list.
    Instances(u8),
    /// One page of the node's archive list.
    Archives(u8),
}

/// Orders concurrent records with the same key. The highest rank wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Rank {
    /// Orders concurrent records by comparing two counters in turn. Examples are a node's
    /// generation and version, or the epoch and sequence number of a scheduling decision.
    Counted(u64, u64),
    Stamped(Stamp),
}

/// The fields that are needed to merge replicated records. Every software version must be able to
/// read them, so this layout never changes. Add new fields to the payload instead.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) id: WriteId,
    #[serde(with = "key_bytes")]
    pub(crate) key: RecordKey,
    pub(crate) rank: Rank,
    /// For an object: the highest timestamp that it replaces.
    pub(crate) base: Option<Stamp>,
}

/// An immutable replicated record. Updating a key creates a new record.
pub struct Record {
    header: Header,
    bytes: Box<[u8]>,
    payload_offset: usize,
    /// The first 128 bits of the SHA-256 hash of `bytes`.
    fingerprint: u128,
    /// The decoded payload, cached by the first call to `read`.
    value: OnceLock<Arc<dyn Any + Send + Sync>>,
}

/// A record that has not been written yet and has no write ID.
pub struct Draft {
    pub(crate) key: RecordKey,
    pub(crate) rank: Rank,
    pub(crate) base: Option<Stamp>,
    pub(crate) payload: Vec<u8>,
    pub(crate) value: Arc<dyn Any + Send + Sync>,
}

/// The reason why a replicated record's payload cannot be decoded. The node still stores and
/// forwards the record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    #[error("it was written by a newer version, in format {0}")]
    Format(u8),
    #[error(transparent)]
    Payload(#[from] CodecError),
    #[error("its contents are inconsistent")]
    Contradictory,
    #[error("decoding it panicked")]
    Panicked,
}

impl RecordKey {
    /// Returns the payload format version for records with this key. Older nodes ignore records
    /// with a newer format, so bump the version if they would misinterpret a new payload. Appending
    /// a field to the payload type does not require a bump.
    const fn format(&self) -> u8 {
        match self {
            RecordKey::Spec(_)
            | RecordKey::Node(..)
            | RecordKey::Assignment(_)
            | RecordKey::Forgotten
            | RecordKey::Object(..)
            | RecordKey::Unknown(_) => 1,
        }
    }
}

impl Rank {
    pub fn stamp(&self) -> Option<Stamp> {
        match self {
            Rank::Stamped(stamp) => Some(*stamp),
            Rank::Counted(..) => None,
        }
    }
}

impl Draft {
    pub fn new<T: Serialize + Any + Send + Sync>(key: RecordKey, rank: Rank, value: T) -> Draft {
        let mut payload = vec![key.format()];
        payload.extend(codec::encode(&value));
        Draft { key, rank, base: None, payload, value: Arc::new(value) }
    }

    pub(crate) fn check(&self) -> Result<(), StateError> {
        let max = match self.key {
            RecordKey::Spec(_) => LOAD_BYTES_MAX,
            _ => PAYLOAD_BYTES_MAX,
        };
        if self.payload.len() > max {
            let bytes = self.payload.len();
            return Err(StateError::Payload { bytes, max });
        }
        Ok(())
    }

    pub(crate) fn write(self, id: WriteId) -> Record {
        let header = Header { id, key: self.key, rank: self.rank, base: self.base };

        let mut bytes = codec::encode(&header);
        let payload_offset = bytes.len();
        bytes.extend(self.payload);

        Record {
            fingerprint: fingerprint(&bytes),
            header,
            bytes: bytes.into(),
            payload_offset,
            value: OnceLock::from(self.value),
        }
    }
}

fn fingerprint(bytes: &[u8]) -> u128 {
    let mut half = [0; 16];
    half.copy_from_slice(&Digest::of(bytes).as_bytes()[..16]);
    u128::from_be_bytes(half)
}

impl Record {
    pub fn id(&self) -> WriteId {
        self.header.id
    }

    pub fn key(&self) -> &RecordKey {
        &self.header.key
    }

    pub fn rank(&self) -> Rank {
        self.header.rank
    }

    pub fn stamp(&self) -> Option<Stamp> {
        self.header.rank.stamp()
    }

    pub(crate) fn base(&self) -> Option<Stamp> {
        self.header.base
    }

    /// Returns a hash that uniquely identifies the record's contents.
    pub(crate) fn fingerprint(&self) -> u128 {
        self.fingerprint
    }

    /// Returns the encoded record, as stored on disk and sent to peers.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.payload_offset..]
    }

    /// Returns the decoded payload, and caches it. The node that wrote the record already has the
    /// value, so it skips decoding.
    pub fn read<T: DeserializeOwned + Any + Send + Sync>(&self) -> Result<Arc<T>, PayloadError> {
        let value = match self.value.get() {
            Some(value) => Arc::clone(value),
            None => {
                let value: Arc<dyn Any + Send + Sync> = Arc::new(self.decode_payload::<T>()?);
                Arc::clone(self.value.get_or_init(|| value))
            }
        };
        Ok(value.downcast().expect("each key has one type of payload"))
    }

    fn decode_payload<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        let (format, payload) = self.payload().split_first().unwrap_or((&0, &[]));
        if *format != self.key().format() {
            return Err(PayloadError::Format(*format));
        }
        // Every node holds this record, so a panic in the decoder would crash the whole cluster.
        let read = catch_unwind(AssertUnwindSafe(|| codec::decode_any_version(payload)));
        Ok(read.map_err(|_| PayloadError::Panicked)??)
    }

    pub(crate) fn decode(bytes: Vec<u8>) -> Result<Record, CodecError> {
        let (header, payload_offset): (Header, usize) = codec::decode_first(&bytes)?;
        if bytes.len() - payload_offset > PAYLOAD_BYTES_MAX {
            return Err(CodecError::Malformed("record is too large".to_owned()));
        }

        Ok(Record {
            fingerprint: fingerprint(&bytes),
            header,
            bytes: bytes.into(),
            payload_offset,
            value: OnceLock::new(),
        })
    }
}

/// A byte string that is deserialized in bulk. A plain `Vec<u8>` would be decoded byte by byte.
struct Blob(Vec<u8>);

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        struct BlobVisitor;

        impl Visitor<'_> for BlobVisitor {
            type Value = Blob;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Blob, E> {
                Ok(Blob(bytes.to_vec()))
            }
        }

        deserializer.deserialize_bytes(BlobVisitor)
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Record, D::Error> {
        let Blob(bytes) = Blob::deserialize(deserializer)?;
        Record::decode(bytes).map_err(Error::custom)
    }
}

/// Serializes a record key with a length prefix. An older node that cannot decode the key can still
/// find its end and keep the raw bytes.
pub(crate) mod key_bytes {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        key: &RecordKey,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match key {
            RecordKey::Unknown(bytes) => serializer.serialize_bytes(bytes),
            key => serializer.serialize_bytes(&codec::encode(key)),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<RecordKey, D::Error> {
        let Blob(bytes) = Blob::deserialize(deserializer)?;
        match codec::decode(&bytes) {
            Ok(key) => Ok(key),
            Err(_) if bytes.len() <= KEY_BYTES_MAX => Ok(RecordKey::Unknown(bytes.into())),
            Err(error) => Err(D::Error::custom(error)),
        }
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Record) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Eq for Record {}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.header)
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordKey::Spec(spec) => write!(f, "spec {}", spec.short()),
            RecordKey::Node(node, NodeRecordKind::Report) => {
                write!(f, "report of {}", node.short())
            }
            RecordKey::Node(node, NodeRecordKind::Unloads) => {
                write!(f, "unloads through {}", node.short())
            }
            RecordKey::Node(node, NodeRecordKind::Instances(_)) => {
                write!(f, "instances on {}", node.short())
            }
            RecordKey::Node(node, NodeRecordKind::Archives(_)) => {
                write!(f, "archives on {}", node.short())
            }
            RecordKey::Assignment(project) => write!(f, "assignment of {project}"),
            RecordKey::Forgotten => f.write_str("pruned writers"),
            RecordKey::Object(kind, name) => write!(f, "{kind} {name}"),
            RecordKey::Unknown(_) => f.write_str("record of a newer version"),
        }
    }
}

/// Interns records, so that simulated nodes in one process share identical records.
#[derive(Clone, Default, Debug)]
pub struct Pool(Arc<Mutex<PoolInner>>);

#[derive(Default, Debug)]
struct PoolInner {
    records: SortedMap<u64, Weak<Record>>,
    /// Size of the record interning pool at which entries for dropped records are removed.
    sweep_at: usize,
}

const SWEEP_RECORDS_MIN: usize = 1024;

impl Pool {
    /// Returns the pooled copy of `record`, inserting it first if necessary.
    pub(crate) fn intern(&self, record: Arc<Record>) -> Arc<Record> {
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let checksum = record.checksum();
        let known = shared.records.get(&checksum).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| *known == record) {
            return known;
        }

        shared.records.insert(checksum, Arc::downgrade(&record));
        if shared.records.len() >= shared.sweep_at.max(SWEEP_RECORDS_MIN) {
            shared.records.retain(|_, record| record.strong_count() > 0);
            shared.sweep_at = shared.records.len() * 2;
        }
        record
    }

    /// Looks up a pooled record by its checksum and encoded bytes.
    fn find(&self, checksum: u64, bytes: &[u8]) -> Option<Arc<Record>> {
        let shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = shared.records.get(&checksum).and_then(Weak::upgrade);
        known.filter(|known| known.as_bytes() == bytes)
    }
}

impl Record {
    /// Returns the checksum that is stored and sent with the record to detect corruption.
    pub(crate) fn checksum(&self) -> u64 {
        (self.fingerprint >> 64) as u64
    }

    pub(crate) fn to_disk(&self) -> Vec<u8> {
        [&self.bytes[..], &self.checksum().to_be_bytes()].concat()
    }

    pub(crate) fn from_disk(stored: &[u8], pool: Option<&Pool>) -> Result<Arc<Record>, CodecError> {
        let (bytes, checksum) = stored.split_last_chunk().ok_or(malformed("too short"))?;
        let checksum = u64::from_be_bytes(*checksum);
        if let Some(known) = pool.and_then(|pool| pool.find(checksum, bytes)) {
            return Ok(known);
        }
        let record = Arc::new(Record::decode(bytes.to_vec())?);
        match pool {
            _ if record.checksum() != checksum => Err(malformed("checksum mismatch")),
            Some(pool) => Ok(pool.intern(record)),
            None => Ok(record),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::WriterId;

    fn new_record<T: Serialize + Any + Send + Sync>(value: T) -> Record {
        let draft = Draft::new(RecordKey::Forgotten, Rank::Counted(1, 0), value);
        draft.write(WriteId::new(WriterId::from_u64(7), 1))
    }

    fn round_trip(record: &Record) -> Record {
        codec::decode(&codec::encode(record)).unwrap()
    }

    #[test]
    fn payload_is_decoded_once_and_never_by_its_writer() {
        let mine = new_record("web".to_owned());
        let before = mine.value.get().map(Arc::as_ptr).unwrap();
        assert!(std::ptr::addr_eq(before, Arc::as_ptr(&mine.read::<String>().unwrap())));
        let theirs = round_trip(&mine);
        assert_eq!(theirs, mine);
        let first = theirs.read::<String>().unwrap();
        assert!(Arc::ptr_eq(&first, &theirs.read::<String>().unwrap()));
    }

    #[test]
    fn unknown_key_round_trips_unchanged() {
        let bytes: Arc<[u8]> = Arc::from(&b"\xf0of the future"[..]);
        let draft = Draft::new(RecordKey::Unknown(bytes), Rank::Counted(1, 0), 7);
        let record = draft.write(WriteId::new(WriterId::from_u64(7), 1));
        let read = round_trip(&record);
        assert_eq!((read.key(), read.as_bytes()), (record.key(), record.as_bytes()));
    }

    #[derive(Serialize, Debug)]
    struct Poison;

    impl<'de> Deserialize<'de> for Poison {
        fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Poison, D::Error> {
            panic!("simulated decoder panic")
        }
    }

    #[test]
    fn decoder_panic_and_newer_format_return_errors() {
        let read = round_trip(&new_record(Poison)).read::<Poison>();
        assert_eq!(read.unwrap_err(), PayloadError::Panicked);
        let mut newer = new_record(7u64).as_bytes().to_vec();
        let format = newer.len() - 2;
        newer[format] += 1;
        let read = Record::decode(newer).unwrap().read::<u64>();
        assert_eq!(read.unwrap_err(), PayloadError::Format(2));
    }

    #[test]
    fn corrupt_or_truncated_record_is_rejected() {
        let stored = new_record("web".to_owned()).to_disk();
        assert!(Record::from_disk(&stored, None).is_ok());
        for bit in 0..stored.len() * 8 {
            let mut corrupt = stored.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::from_disk(&corrupt, None).is_err(), "bit {bit}");
            assert!(Record::from_disk(&stored[..bit / 8], None).is_err());
        }
    }
}
