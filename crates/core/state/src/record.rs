//! A record: a header that every version can merge, and a payload for the nodes that know its type.
//!
//! The writer encodes a record once. Every node stores and sends the same bytes, so an older node
//! passes on the records of a newer one unchanged.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use conduct_model::{BundleId, Digest, NodeKey, RequestId, SortedMap, SystemName};
use serde::de::{DeserializeOwned, Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::StateError;
use crate::clock::{Stamp, WriteId, WriterId};
use crate::codec::{self, CodecError, malformed};

pub(crate) const PAYLOAD_BYTES_MAX: usize = 256 << 10;

/// The limit for a load is lower, because a joining node gets ten thousand of them within seconds.
const LOAD_BYTES_MAX: usize = 64 << 10;

/// One request refers to at most this many loads.
pub(crate) const RECORD_LOADS_MAX: usize = 64;

const KEY_BYTES_MAX: usize = 1024;

/// The subject of a record. All keys of one bundle or node are next to each other, so a list of
/// records compresses well.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum RecordKey {
    Bundle(BundleId, OfBundle),
    Node(NodeKey, OfNode),
    /// Which instances of a system run on which node.
    Assignment(SystemName),
    /// Writers that were removed from the version vector.
    Forgotten,
    /// An object that operators set, by its kind and its name.
    Object(Arc<str>, Arc<str>),
    /// A key of a newer version.
    #[serde(skip)]
    Unknown(Arc<[u8]>),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum OfBundle {
    /// The bundle is loaded: one record for each load.
    Load,
    /// The desired number of instances.
    Scale,
    /// A request changed that number by this much.
    Offset(RequestId),
    /// The sum of older offsets that were requested through one node.
    OffsetSum(WriterId),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum OfNode {
    /// The node's own description.
    Report,
    /// The latest unloads that were requested through the node.
    Unloads,
    /// A page of the list of the node's instances.
    Instances(u8),
    /// A page of the list of the node's archives.
    Archives(u8),
}

/// Of several records with one key the one with the highest rank is read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Rank {
    /// Such as generation and version of a node, or epoch and sequence of an owner.
    Counted(u64, u64),
    Stamped(Stamp),
}

/// The fields that merging uses. They are the same in all versions; new fields go into payloads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) id: WriteId,
    #[serde(with = "key_bytes")]
    pub(crate) key: RecordKey,
    pub(crate) rank: Rank,
    /// A desired number of instances, or by how many it changes.
    pub(crate) amount: i64,
    /// The stamp of the absolute number that an offset changes.
    pub(crate) base: Option<Stamp>,
    /// The loads that this request applies to. Without any of them the record is void.
    pub(crate) loads: Vec<WriteId>,
}

/// Immutable. A change of the same key is another record.
pub struct Record {
    header: Header,
    bytes: Box<[u8]>,
    payload_at: usize,
    /// The first half of the SHA-256 of the bytes.
    fingerprint: u128,
    /// The decoded payload, after the first call of `read`.
    value: OnceLock<Arc<dyn Any + Send + Sync>>,
}

/// A record before it is written.
pub struct Draft {
    pub(crate) key: RecordKey,
    pub(crate) rank: Rank,
    pub(crate) amount: i64,
    pub(crate) base: Option<Stamp>,
    pub(crate) loads: Vec<WriteId>,
    pub(crate) payload: Vec<u8>,
    pub(crate) value: Arc<dyn Any + Send + Sync>,
}

/// Why this node cannot read a payload. It still keeps the record and passes it on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error("a newer version wrote it, in format {0}")]
    Format(u8),
    #[error(transparent)]
    Payload(#[from] CodecError),
    #[error("it contradicts itself")]
    Contradictory,
    #[error("reading it panicked")]
    Panicked,
}

impl RecordKey {
    /// The format of payloads under this key. Raise it if an older node would misunderstand the new
    /// payload: it then ignores such records. A new field at the end of the payload's type needs no
    /// new number.
    const fn format(&self) -> u8 {
        match self {
            RecordKey::Bundle(..)
            | RecordKey::Node(..)
            | RecordKey::Assignment(_)
            | RecordKey::Forgotten
            | RecordKey::Object(..)
            | RecordKey::Unknown(_) => 1,
        }
    }

    pub fn bundle(&self) -> Option<BundleId> {
        match self {
            RecordKey::Bundle(bundle, _) => Some(*bundle),
            _ => None,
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
        Draft {
            key,
            rank,
            amount: 0,
            base: None,
            loads: Vec::new(),
            payload,
            value: Arc::new(value),
        }
    }

    pub(crate) fn check(&self) -> Result<(), StateError> {
        let max = match self.key {
            RecordKey::Bundle(_, OfBundle::Load) => LOAD_BYTES_MAX,
            _ => PAYLOAD_BYTES_MAX,
        };
        if self.payload.len() > max {
            let bytes = self.payload.len();
            return Err(StateError::Payload { bytes, max });
        }
        match self.loads.len() > RECORD_LOADS_MAX {
            true => Err(StateError::Full("loads of one bundle", RECORD_LOADS_MAX)),
            false => Ok(()),
        }
    }

    pub(crate) fn write(self, id: WriteId) -> Record {
        let header = Header {
            id,
            key: self.key,
            rank: self.rank,
            amount: self.amount,
            base: self.base,
            loads: self.loads,
        };
        let mut bytes = codec::encode(&header);
        let payload_at = bytes.len();
        bytes.extend(self.payload);
        Record {
            fingerprint: fingerprint(&bytes),
            header,
            bytes: bytes.into(),
            payload_at,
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

    /// A desired number of instances, or by how many a request changed it.
    pub fn amount(&self) -> i64 {
        self.header.amount
    }

    /// The loads that this request applies to.
    pub fn loads(&self) -> &[WriteId] {
        &self.header.loads
    }

    pub(crate) fn base(&self) -> Option<Stamp> {
        self.header.base
    }

    /// Equal for equal records, and different for different ones.
    pub(crate) fn fingerprint(&self) -> u128 {
        self.fingerprint
    }

    /// The encoding for disks and packets.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.payload_at..]
    }

    /// The payload. It is decoded at most once, and on the node that wrote it not at all.
    pub fn read<T: DeserializeOwned + Any + Send + Sync>(&self) -> Result<Arc<T>, Unreadable> {
        let value = match self.value.get() {
            Some(value) => Arc::clone(value),
            None => {
                let value: Arc<dyn Any + Send + Sync> = Arc::new(self.decode_payload::<T>()?);
                Arc::clone(self.value.get_or_init(|| value))
            }
        };
        Ok(value.downcast().expect("each key has one type of payload"))
    }

    fn decode_payload<T: DeserializeOwned>(&self) -> Result<T, Unreadable> {
        let (format, payload) = self.payload().split_first().unwrap_or((&0, &[]));
        if *format != self.key().format() {
            return Err(Unreadable::Format(*format));
        }
        // Every node has this record. If decoding it panicked, all nodes would crash together.
        let read = catch_unwind(AssertUnwindSafe(|| codec::decode_any_version(payload)));
        Ok(read.map_err(|_| Unreadable::Panicked)??)
    }

    pub(crate) fn decode(bytes: Vec<u8>) -> Result<Record, CodecError> {
        let (header, payload_at): (Header, usize) = codec::decode_first(&bytes)?;
        let long = bytes.len() - payload_at > PAYLOAD_BYTES_MAX;
        if long || header.loads.len() > RECORD_LOADS_MAX {
            return Err(CodecError::Malformed("a record is too long".to_owned()));
        }
        Ok(Record {
            fingerprint: fingerprint(&bytes),
            header,
            bytes: bytes.into(),
            payload_at,
            value: OnceLock::new(),
        })
    }
}

/// Bytes in one piece; a list would be decoded byte by byte.
struct Blob(Vec<u8>);

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        struct Whole;

        impl Visitor<'_> for Whole {
            type Value = Blob;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Blob, E> {
                Ok(Blob(bytes.to_vec()))
            }
        }

        deserializer.deserialize_bytes(Whole)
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

/// A key with its length before it, so that an older node can keep keys that it does not know.
pub(crate) mod key_bytes {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(key: &RecordKey, to: S) -> Result<S::Ok, S::Error> {
        match key {
            RecordKey::Unknown(bytes) => to.serialize_bytes(bytes),
            key => to.serialize_bytes(&codec::encode(key)),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<RecordKey, D::Error> {
        let Blob(bytes) = Blob::deserialize(from)?;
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
            RecordKey::Bundle(bundle, OfBundle::Load) => write!(f, "bundle {}", bundle.short()),
            RecordKey::Bundle(bundle, _) => write!(f, "desired scale of {}", bundle.short()),
            RecordKey::Node(node, OfNode::Report) => write!(f, "report of {}", node.short()),
            RecordKey::Node(node, OfNode::Unloads) => write!(f, "unloads through {}", node.short()),
            RecordKey::Node(node, OfNode::Instances(_)) => {
                write!(f, "instances on {}", node.short())
            }
            RecordKey::Node(node, OfNode::Archives(_)) => write!(f, "archives on {}", node.short()),
            RecordKey::Assignment(system) => write!(f, "assignment of {system}"),
            RecordKey::Forgotten => f.write_str("forgotten writers"),
            RecordKey::Object(kind, name) => write!(f, "{kind} {name}"),
            RecordKey::Unknown(_) => f.write_str("record of a newer version"),
        }
    }
}

/// Lets the states of many nodes in one process share equal records, for simulations.
#[derive(Clone, Default, Debug)]
pub struct Pool(Arc<Mutex<Shared>>);

#[derive(Default, Debug)]
struct Shared {
    records: SortedMap<u64, Weak<Record>>,
    /// If there are more records than this, those without another owner are removed.
    sweep_at: usize,
}

const SWEEP_RECORDS_MIN: usize = 1024;

impl Pool {
    /// The equal record that is already in the pool, or this one.
    pub(crate) fn share(&self, record: Arc<Record>) -> Arc<Record> {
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

    /// The record with these bytes, if it is in the pool.
    fn find(&self, checksum: u64, bytes: &[u8]) -> Option<Arc<Record>> {
        let shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = shared.records.get(&checksum).and_then(Weak::upgrade);
        known.filter(|known| known.as_bytes() == bytes)
    }
}

impl Record {
    /// Stored and sent with the record, so that the next reader finds a flipped bit.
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
            _ if record.checksum() != checksum => Err(malformed("the checksum is wrong")),
            Some(pool) => Ok(pool.share(record)),
            None => Ok(record),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written<T: Serialize + Any + Send + Sync>(value: T) -> Record {
        let draft = Draft::new(RecordKey::Forgotten, Rank::Counted(1, 0), value);
        draft.write(WriteId::new(WriterId::from_u64(7), 1))
    }

    fn received(record: &Record) -> Record {
        codec::decode(&codec::encode(record)).unwrap()
    }

    #[test]
    fn a_payload_is_decoded_once_and_not_at_all_where_it_was_written() {
        let mine = written("web".to_owned());
        let before = mine.value.get().map(Arc::as_ptr).unwrap();
        assert!(std::ptr::addr_eq(before, Arc::as_ptr(&mine.read::<String>().unwrap())));
        let theirs = received(&mine);
        assert_eq!(theirs, mine);
        let first = theirs.read::<String>().unwrap();
        assert!(Arc::ptr_eq(&first, &theirs.read::<String>().unwrap()));
    }

    #[test]
    fn a_key_of_a_newer_version_is_kept_as_it_came() {
        let bytes: Arc<[u8]> = Arc::from(&b"\xf0of the future"[..]);
        let draft = Draft::new(RecordKey::Unknown(bytes), Rank::Counted(1, 0), 7);
        let record = draft.write(WriteId::new(WriterId::from_u64(7), 1));
        let read = received(&record);
        assert_eq!((read.key(), read.as_bytes()), (record.key(), record.as_bytes()));
    }

    #[derive(Serialize, Debug)]
    struct Poison;

    impl<'de> Deserialize<'de> for Poison {
        fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Poison, D::Error> {
            panic!("what no reader should do")
        }
    }

    #[test]
    fn a_payload_that_panics_its_reader_or_has_a_newer_format_is_unreadable_and_no_more() {
        let read = received(&written(Poison)).read::<Poison>();
        assert_eq!(read.unwrap_err(), Unreadable::Panicked);
        let mut newer = written(7u64).as_bytes().to_vec();
        let format = newer.len() - 2;
        newer[format] += 1;
        let read = Record::decode(newer).unwrap().read::<u64>();
        assert_eq!(read.unwrap_err(), Unreadable::Format(2));
    }

    #[test]
    fn a_record_with_a_flipped_bit_or_a_missing_byte_is_not_read_from_disk() {
        let stored = written("web".to_owned()).to_disk();
        assert!(Record::from_disk(&stored, None).is_ok());
        for bit in 0..stored.len() * 8 {
            let mut rotten = stored.clone();
            rotten[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::from_disk(&rotten, None).is_err(), "bit {bit}");
            assert!(Record::from_disk(&stored[..bit / 8], None).is_err());
        }
    }
}
