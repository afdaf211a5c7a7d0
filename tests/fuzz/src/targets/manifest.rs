//! Parses an image's JSON documents with the code for loading an archive or for a registry pull.
//! The input has three lines. Line 1 is the image configuration, line 2 is the manifest, and line 3
//! is the index or Docker's `manifest.json`.
//!
//! The input can contain placeholders, because a fuzzer cannot guess digests. `$L`, `$C` and `$M`
//! stand for the digests of the layer, the configuration and the manifest. `#L`, `#C` and `#M`
//! stand for their sizes. See `sandbox.rs` for the properties that are checked.

use skep_image::oci::{Document, Platform};
use skep_image::{Digest, Image, ImageError, ImageStore};
use skep_image_reference::ImageReference;

use super::sandbox::Sandbox;

const CONFIG: &str = concat!(
    r#"{"architecture":"$A","os":"linux","created":"2024-01-02T03:04:05Z","config":{"Cmd":["sh"],"Env":["A=b"],"#,
    r#""User":"x","ExposedPorts":{"80/tcp":{}},"Volumes":{"/v":{}},"Labels":{"k":"v"},"#,
    r#""Healthcheck":{"Test":["CMD","true"],"Interval":1000000,"Retries":3}},"#,
    r#""history":[{"created_by":"a"},{"empty_layer":true}],"rootfs":{"type":"layers","diff_ids":["sha256:$L"]}}"#,
);
const MANIFEST: &str =
    r#"{"schemaVersion":2,"config":{"digest":"sha256:$C","size":#C},"layers":[{"digest":"sha256:$L","size":#L}]}"#;
const INDEX: &str = concat!(
    r#"{"manifests":[{"digest":"sha256:$M","size":#M,"platform":{"os":"linux","architecture":"$A"},"#,
    r#""annotations":{"org.opencontainers.image.ref.name":"web:1"}}]}"#,
);
const DOCKER_LIST: &str = r#"[{"Config":"blobs/sha256/$C","RepoTags":["web:1"],"Layers":["blobs/sha256/$L"]}]"#;

/// The parts of an image.
struct Parts {
    layer: Vec<u8>,
    config: Vec<u8>,
    manifest: Vec<u8>,
    /// The image index. Empty if the image comes from a registry.
    index: Vec<u8>,
}

impl Parts {
    fn new(input: &[u8]) -> Self {
        let fill = |text: &str, letter: char, part: &[u8]| {
            let text = text.replace(&format!("${letter}"), Digest::of(part).hex());
            text.replace(&format!("#{letter}"), &part.len().to_string())
        };
        let line = |text: &str, number| text.split('\n').nth(number).unwrap_or_default().as_bytes().to_vec();
        let layer = archive_of(&[("a".to_owned(), b"text")]);
        let text = String::from_utf8_lossy(input).replace("$A", &Platform::of_this_machine().architecture);
        let text = fill(&text, 'L', &layer);
        let config = line(&text, 0);
        let text = fill(&text, 'C', &config);
        let manifest = line(&text, 1);
        let index = line(&fill(&text, 'M', &manifest), 2);
        Self { layer, config, manifest, index }
    }

    fn archive(&self) -> Vec<u8> {
        let blobs = [&self.layer, &self.config, &self.manifest];
        let mut files = Vec::from(blobs.map(|blob| (format!("blobs/sha256/{}", Digest::of(blob).hex()), &blob[..])));
        let name = if self.index.starts_with(b"[") { "manifest.json" } else { "index.json" };
        files.push((name.to_owned(), &self.index));
        archive_of(&files)
    }

    fn pull(&self, store: &ImageStore) -> Result<Image, ImageError> {
        let document = |bytes: &[u8]| Document::verified(None, bytes.to_vec());
        let incoming = store.receive(vec![document(&self.manifest)?], document(&self.config)?)?;
        incoming.layers().iter().try_for_each(|layer| incoming.write_layer(layer, &self.layer[..]))?;
        incoming.commit(&ImageReference::parse("web").unwrap())
    }
}

fn archive_of(files: &[(String, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, *content).unwrap();
    }
    archive.into_inner().unwrap()
}

pub(super) fn check(input: &[u8]) -> bool {
    let (parts, sandbox) = (Parts::new(input), Sandbox::new());
    let store = sandbox.store("data");
    let outcome = if parts.index.is_empty() {
        parts.pull(&store).map(|image| vec![image])
    } else {
        store.load(&mut &parts.archive()[..]).map(|loaded| loaded.images)
    };
    sandbox.check_store(&store, outcome)
}

/// Returns the archive of a valid image.
pub(super) fn saved_image() -> Vec<u8> {
    Parts::new(&seed(DOCKER_LIST)).archive()
}

fn seed(index: &str) -> Vec<u8> {
    [CONFIG, MANIFEST, index].join("\n").into_bytes()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    ["", INDEX, DOCKER_LIST].map(seed).into()
}
