//! Writes an image as an OCI layout that contains only this image. Bundles contain images in this
//! form.

use std::io::{self, Cursor, Read};

use conduct_model::{Blob, Digest, SortedMap, is_tag};
use flate2::Crc;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::files::parse;
use crate::spec::{CONFIG, LAYER_GZIP, MANIFEST, REF_NAME};
use crate::{
    Descriptor, DockerArchive, DockerChoice, Files, ImageConfig, ImageError, Layer, LayoutImage,
    Manifest, StoredGzip, Verified, decode,
};

/// The tag of an image without a tag.
const NO_TAG: &str = "latest";

/// The settings of an image that a node uses.
const RUN_KEYS: [&str; 10] = [
    "Cmd",
    "Entrypoint",
    "Env",
    "ExposedPorts",
    "Healthcheck",
    "Labels",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
];

/// The files of an image.
#[derive(Debug)]
pub struct Export {
    pub image: Image,
    /// Sorted by path.
    pub files: Vec<ExportFile>,
}

/// The properties of an image that a bundle's descriptor needs.
#[derive(Debug, Clone)]
pub struct Image {
    /// The last part of the repository.
    pub name: Option<String>,
    pub tag: String,
    pub config: ImageConfig,
    /// The labels of the image and the annotations of its manifest.
    pub annotations: SortedMap<String, String>,
    /// Names or tags of the other images in the source.
    pub others: Vec<String>,
    /// The platforms that were available; empty without a choice.
    pub platforms: Vec<String>,
}

/// The JSON of an image for one platform. It names the layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageTexts {
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
}

impl ImageTexts {
    pub fn new(config: &Value, layers: &[Blob]) -> ImageTexts {
        let config = bytes(config);
        let named = descriptor(CONFIG, Digest::of(&config), config.len() as u64);
        let layers = layers.iter().map(|it| descriptor(LAYER_GZIP, it.digest, it.bytes));
        let manifest = manifest(&named, &layers.collect::<Vec<_>>(), &SortedMap::new());
        ImageTexts { manifest: bytes(&manifest), config }
    }

    pub fn layers(&self) -> Result<Vec<Blob>, ImageError> {
        let manifest: Manifest = parse("the manifest", &self.manifest)?;
        manifest.layers.iter().map(Descriptor::to_blob).collect()
    }

    pub fn read_config(&self) -> Result<ImageConfig, ImageError> {
        parse("the configuration", &self.config)
    }
}

#[derive(Debug)]
pub struct ExportFile {
    /// Relative to the folder of the layout.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// CRC-32, if the content has been read already.
    pub crc: Option<u32>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Bytes(Vec<u8>),
    /// A blob that is copied.
    Blob(Layer),
    /// A tar that is written as gzip, with the digest of the tar.
    Layer(Files, String, Digest),
}

impl ExportFile {
    fn bytes(path: String, bytes: Vec<u8>) -> ExportFile {
        let (size, content) = (bytes.len() as u64, Content::Bytes(bytes));
        ExportFile { path, size, crc: None, content }
    }

    /// Can be called several times. The digest of a blob is checked while reading.
    pub fn open(&self) -> Result<Box<dyn Read + '_>, ImageError> {
        Ok(match &self.content {
            Content::Bytes(bytes) => Box::new(Cursor::new(bytes)),
            Content::Blob(blob) => Box::new(blob.open()?),
            Content::Layer(files, name, digest) => {
                Box::new(StoredGzip::new(open_tar(files, name, *digest)?))
            }
        })
    }
}

impl Export {
    /// Exports an image of a layout without the blobs of other images.
    pub fn of_layout(image: &LayoutImage) -> Result<Export, ImageError> {
        let mut files = frame(&image.tag, &image.descriptor);
        let parts = [&image.descriptor, &image.manifest.config];
        for descriptor in parts.into_iter().chain(&image.manifest.layers) {
            let content = Content::Blob(image.blob(descriptor)?);
            let (path, size) = (descriptor.blob()?, descriptor.size);
            files.insert(path.clone(), ExportFile { path, size, crc: None, content });
        }
        let mut annotations = image.config.config.labels.clone();
        annotations.extend(image.manifest.annotations.clone());
        Ok(Export {
            image: Image {
                name: None,
                tag: image.tag.clone(),
                config: image.config.clone(),
                annotations,
                others: image.other_tags.clone(),
                platforms: image.platforms.clone(),
            },
            files: files.into_values().collect(),
        })
    }

    /// One image for several platforms, without its layers. The file `list` names them.
    pub fn without_layers(
        tag: &str,
        variants: &[ImageTexts],
        list: &str,
    ) -> Result<Export, ImageError> {
        let first = variants.first().ok_or(ImageError::Empty)?;
        let (mut files, mut references, mut lines) = (Parts::new(), Vec::new(), String::new());
        let mut add = |path: String, bytes: Vec<u8>| {
            files.insert(path.clone(), ExportFile::bytes(path, bytes));
        };
        for variant in variants {
            for text in [&variant.manifest, &variant.config] {
                add(format!("blobs/sha256/{}", Digest::of(text)), text.clone());
            }
            let (digest, size) = (Digest::of(&variant.manifest), variant.manifest.len() as u64);
            let mut reference = as_json(&descriptor(MANIFEST, digest, size));
            reference.insert("annotations".into(), json!({ REF_NAME: tag }));
            reference.insert("platform".into(), json!(variant.read_config()?.platform()));
            references.push(reference);
            lines
                .extend(variant.layers()?.iter().map(|it| format!("{} {}\n", it.digest, it.bytes)));
        }
        add("index.json".into(), bytes(&json!({ "manifests": references, "schemaVersion": 2 })));
        add("oci-layout".into(), bytes(&json!({ "imageLayoutVersion": "1.0.0" })));
        add(list.into(), lines.into_bytes());
        let config = first.read_config()?;
        let mut annotations = config.config.labels.clone();
        annotations.extend(parse::<Manifest>("the manifest", &first.manifest)?.annotations);
        let (tag, others, platforms) = (tag.to_owned(), Vec::new(), Vec::new());
        let image = Image { name: None, tag, config, annotations, others, platforms };
        Ok(Export { image, files: files.into_values().collect() })
    }

    /// Converts an image of a Docker archive. Reads every layer once to compute its digest, and
    /// calls `progress` with the number of bytes of each step.
    pub fn of_docker(
        archive: &DockerArchive,
        choice: &DockerChoice<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Export, ImageError> {
        let image = archive.choose(choice)?;
        let tag = image.tag.clone().filter(|tag| is_tag(tag)).unwrap_or_else(|| NO_TAG.to_owned());
        let mut blobs = SortedMap::new();
        let mut layers = Vec::new();
        for (name, digest) in &image.layers {
            let gzip = StoredGzip::new(open_tar(&image.files, name, *digest)?);
            let measured = measure(gzip, progress).map_err(ImageError::read(name))?;
            let (size, crc) = (measured.size, Some(measured.crc));
            let layer = descriptor(LAYER_GZIP, measured.digest, size);
            let content = Content::Layer(image.files.clone(), name.clone(), *digest);
            let path = layer.blob()?;
            blobs.insert(path.clone(), ExportFile { path, size, crc, content });
            layers.push(layer);
        }
        let config = blob(&mut blobs, CONFIG, &portable_config(&image.raw_config));
        let labels = &image.config.config.labels;
        let manifest = blob(&mut blobs, MANIFEST, &manifest(&config, &layers, labels));
        let mut files = frame(&tag, &manifest);
        files.append(&mut blobs);
        Ok(Export {
            image: Image {
                name: image.name,
                tag,
                annotations: labels.clone(),
                others: image.other_names,
                platforms: Vec::new(),
                config: image.config,
            },
            files: files.into_values().collect(),
        })
    }
}

type Parts = SortedMap<String, ExportFile>;

/// The files that a layout needs besides its blobs: a file per tag for old readers, an index for
/// current ones.
fn frame(tag: &str, manifest: &Descriptor) -> Parts {
    let mut reference = as_json(manifest);
    let bare = bytes(&Value::Object(reference.clone()));
    reference.insert("annotations".into(), json!({ REF_NAME: tag }));
    let index = json!({ "manifests": [reference], "schemaVersion": 2 });
    let version = json!({ "imageLayoutVersion": "1.0.0" });
    let files = [
        ("oci-layout".to_owned(), bytes(&version)),
        ("index.json".to_owned(), bytes(&index)),
        (format!("refs/{tag}"), bare),
    ];
    let file = |(path, bytes): (String, Vec<u8>)| (path.clone(), ExportFile::bytes(path, bytes));
    files.into_iter().map(file).collect()
}

fn blob(blobs: &mut Parts, media_type: &str, value: &Value) -> Descriptor {
    let bytes = bytes(value);
    let (digest, size) = (Digest::of(&bytes), bytes.len() as u64);
    let path = format!("blobs/sha256/{digest}");
    blobs.insert(path.clone(), ExportFile::bytes(path, bytes));
    descriptor(media_type, digest, size)
}

fn descriptor(media_type: &str, digest: Digest, size: u64) -> Descriptor {
    Descriptor {
        media_type: media_type.to_owned(),
        digest: format!("sha256:{digest}"),
        size,
        platform: None,
        annotations: SortedMap::new(),
    }
}

fn as_json(descriptor: &Descriptor) -> Map<String, Value> {
    let media_type = match descriptor.media_type.as_str() {
        "" => MANIFEST,
        known => known,
    };
    let pairs = [
        ("digest", json!(descriptor.digest)),
        ("mediaType", json!(media_type)),
        ("size", json!(descriptor.size)),
    ];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

fn manifest(
    config: &Descriptor,
    layers: &[Descriptor],
    annotations: &SortedMap<String, String>,
) -> Value {
    let layers: Vec<Value> = layers.iter().map(|layer| Value::Object(as_json(layer))).collect();
    let mut manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": as_json(config),
        "layers": layers,
    });
    if !annotations.is_empty() {
        manifest["annotations"] = json!(annotations);
    }
    manifest
}

/// The configuration without settings that only Docker uses.
pub fn portable_config(whole: &Value) -> Value {
    let mut config = Map::new();
    for key in ["architecture", "created", "history", "os", "rootfs", "variant"] {
        if let Some(value) = whole.get(key).filter(|value| is_set(value)) {
            config.insert(key.to_owned(), value.clone());
        }
    }
    let mut run = Map::new();
    for key in RUN_KEYS {
        if let Some(value) = whole.get("config").and_then(|run| run.get(key)).filter(|v| is_set(v))
        {
            run.insert(key.to_owned(), value.clone());
        }
    }
    config.insert("config".to_owned(), Value::Object(run));
    Value::Object(config)
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    }
}

/// Keys are sorted, so equal content gives equal bytes.
fn bytes(value: &Value) -> Vec<u8> {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    sorted.to_string().into_bytes()
}

fn open_tar(files: &Files, name: &str, digest: Digest) -> Result<impl Read, ImageError> {
    let tar = decode(files.open(name)?).map_err(ImageError::read(name))?;
    Ok(Verified::of_any_size(tar, name, digest))
}

struct Measured {
    digest: Digest,
    size: u64,
    crc: u32,
}

/// Reads all of `content` and computes its digest, size and CRC.
fn measure(mut content: impl Read, progress: &mut dyn FnMut(u64)) -> io::Result<Measured> {
    let (mut hasher, mut crc) = (Sha256::new(), Crc::new());
    let mut size = 0;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = content.read(&mut buffer)?;
        if count == 0 {
            let digest = Digest::from_bytes(hasher.finalize().into());
            return Ok(Measured { digest, size, crc: crc.sum() });
        }
        hasher.update(&buffer[..count]);
        crc.update(&buffer[..count]);
        size += count as u64;
        progress(count as u64);
    }
}
