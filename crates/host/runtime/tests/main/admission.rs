//! Admits bundles as a cluster does. The example `host` uses this file too.

use std::fs::File;
use std::path::Path;

use conduct_bundle::archive::{Archive, Limits};
use conduct_bundle::conf::ConfTexts;
use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, Digest};

/// The descriptor after an administrator has loaded a bundle from the `archives` below `state`.
/// `None` if the archives or their `bundle.conf` cannot be read.
pub(crate) fn admitted(state: &Path, bundle: BundleId) -> Option<Descriptor> {
    let open = |digest: Digest| {
        let file = File::open(state.join("archives").join(digest.to_string())).ok()?;
        Archive::open(file, Limits::default()).ok()
    };
    let configuration = bundle.configuration.and_then(open);
    let texts = ConfTexts::of_archives(&open(bundle.bundle)?, configuration.as_ref()).ok()?;
    let conf = texts.read().descriptor?;
    Some(Descriptor {
        conf_digest: Some(texts.digest()),
        is_trusted: true,
        ..Descriptor::plain(conf.name.as_str(), conf.system)
    })
}
