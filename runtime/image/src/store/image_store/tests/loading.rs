//! Tests how the store loads saved images. Covers all archive formats that common tools produce.

use std::assert_matches;

use serde_json::{Value, json};

use super::*;
use crate::config::machine_architecture;

fn layer(name: &str) -> Vec<u8> {
    Tar::new().file(name, name.as_bytes()).finish()
}

fn config_for(layers: &[&[u8]], architecture: &str) -> Vec<u8> {
    let diff_ids: Vec<String> = layers.iter().map(|layer| Digest::of(layer).to_string()).collect();
    let config = json!({"architecture": architecture, "os": "linux", "created": "2024-01-02T03:04:05Z", "config": {"Cmd": ["sh"]},
        "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    config.to_string().into_bytes()
}

fn config(layers: &[&[u8]]) -> Vec<u8> {
    config_for(layers, machine_architecture())
}

fn hex(bytes: &[u8]) -> String {
    Digest::of(bytes).hex().to_owned()
}

/// Builds an OCI layout.
#[derive(Default)]
struct Layout {
    blobs: Vec<Vec<u8>>,
}

impl Layout {
    fn blob(&mut self, bytes: &[u8]) -> Value {
        if !self.blobs.iter().any(|blob| blob == bytes) {
            self.blobs.push(bytes.to_vec());
        }
        json!({"digest": Digest::of(bytes).to_string(), "size": bytes.len()})
    }

    fn manifest(&mut self, config: &[u8], layers: &[Vec<u8>]) -> Value {
        let layers: Vec<Value> = layers.iter().map(|layer| self.blob(layer)).collect();
        let manifest = json!({"schemaVersion": 2, "config": self.blob(config), "layers": layers});
        self.blob(manifest.to_string().as_bytes())
    }

    fn index(&mut self, manifests: &[Value]) -> Value {
        let mut descriptor = self.blob(json!({"schemaVersion": 2, "manifests": manifests}).to_string().as_bytes());
        descriptor["mediaType"] = "application/vnd.oci.image.index.v1+json".into();
        descriptor
    }

    /// Returns the tar archive of the layout. The index comes first, because the store must accept
    /// members in any order.
    fn finish(self, top: &[Value]) -> Vec<u8> {
        let index = json!({"schemaVersion": 2, "manifests": top}).to_string();
        let mut tar = Tar::new().file("index.json", index.as_bytes()).directory("blobs/sha256/", 0o755);
        for blob in &self.blobs {
            tar = tar.file(&format!("blobs/sha256/{}", hex(blob)), blob);
        }
        tar.file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#).finish()
    }
}

fn named(mut descriptor: Value, name: &str) -> Value {
    descriptor["annotations"] = json!({"io.containerd.image.name": name});
    descriptor
}

fn for_platform(mut descriptor: Value, architecture: &str) -> Value {
    descriptor["platform"] = json!({"os": "linux", "architecture": architecture});
    descriptor
}

fn old_layout(name: Value, config: &[u8], layers: &[&[u8]]) -> Tar {
    let paths: Vec<String> = (0..layers.len()).map(|number| format!("{number}/layer.tar")).collect();
    let manifest = json!([{"Config": format!("{}.json", hex(config)), "RepoTags": name, "Layers": paths}]).to_string();
    let tar = Tar::new().file(&format!("{}.json", hex(config)), config).file("manifest.json", manifest.as_bytes());
    let members = paths.iter().zip(layers);
    members.fold(tar, |tar, (path, layer)| tar.file(path, layer)).file("0/VERSION", b"1.0").file("repositories", b"{}")
}

fn load(fixture: &Fixture, tar: &[u8]) -> Result<Vec<Image>, ImageError> {
    fixture.store.load(&mut &tar[..]).map(|loaded| loaded.images)
}

/// Returns a layout with an image and its signature. The signature has the configuration
/// `signature_config`.
fn signed(config_type: &str, signature_config: &[u8], layer_type: &str) -> Vec<u8> {
    let a = layer("a");
    let mut layout = Layout::default();
    let image = named(layout.manifest(&config(&[&a]), &[a]), "web:1");
    let with_type = |mut descriptor: Value, media_type: &str| {
        descriptor["mediaType"] = media_type.into();
        descriptor
    };
    let payload = with_type(layout.blob(br#"{"critical":{}}"#), layer_type);
    let config = with_type(layout.blob(signature_config), config_type);
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [payload]});
    let signature = layout.blob(manifest.to_string().as_bytes());
    let signature = named(signature, "sha256-0123.sig");
    layout.finish(&[signature, image])
}

#[test]
fn signature_in_an_image_archive_is_reported_as_skipped() {
    let oci = "application/vnd.oci.image.config.v1+json";
    for (config_type, config, layer_type) in [
        ("application/vnd.oci.empty.v1+json", &b"{}"[..], "application/vnd.dev.cosign.simplesigning.v1+json"),
        (oci, br#"{"architecture":"","config":{}}"#, "application/vnd.dev.cosign.simplesigning.v1+json"),
        ("application/vnd.cncf.helm.config.v1+json", b"{}", "application/vnd.oci.image.layer.v1.tar+gzip"),
    ] {
        let fixture = Fixture::new();
        let tar = signed(config_type, config, layer_type);
        let loaded = fixture.store.load(&mut &tar[..]).unwrap();
        assert_eq!(loaded.images[0].references, ["web:1"]);
        assert_eq!(loaded.left_out, ["sha256-0123.sig:latest (a signature or another artifact)"], "{config_type}");
    }
}

#[test]
fn images_for_other_platforms_are_reported_as_skipped() {
    let fixture = Fixture::new();
    let (a, b) = (layer("a"), layer("b"));
    let mut layout = Layout::default();
    let other = named(layout.manifest(&config_for(&[&b], "s390x"), std::slice::from_ref(&b)), "other:1");
    let ours = named(layout.manifest(&config(&[&a]), std::slice::from_ref(&a)), "web:1");
    let loaded = fixture.store.load(&mut &layout.finish(&[other, ours])[..]).unwrap();
    assert_eq!((loaded.images.len(), &loaded.left_out[..]), (1, &["other:1 (for another platform)".to_owned()][..]));
    let (ours, other) = (config(&[&a]), config_for(&[&b], "s390x"));
    let manifest = json!([{"Config": "b.json", "RepoTags": ["other:1"], "Layers": ["b.tar"]},
        {"Config": "a.json", "RepoTags": ["web:1"], "Layers": ["a.tar"]}]);
    let tar = Tar::new().file("a.json", &ours).file("b.json", &other).file("a.tar", &a).file("b.tar", &b);
    let tar = tar.file("manifest.json", manifest.to_string().as_bytes()).finish();
    let loaded = fixture.store.load(&mut &tar[..]).unwrap();
    assert_eq!((loaded.images.len(), &loaded.left_out[..]), (1, &["other:1 (only linux/s390x)".to_owned()][..]));
    assert_eq!(fixture.count("layers"), 1);
}

#[test]
fn load_error_suggests_import_for_a_root_filesystem_archive() {
    let fixture = Fixture::new();
    let tar = Tar::new().directory("/", 0o755).link("bin/sh", "/bin/busybox").link("etc/mtab", "../../proc/mounts");
    let tar = tar.node("dev/sda", b'4', 8, 0).file("etc/motd", b"hi").link("etc/mtab", "../proc/mounts").finish();
    for archive in [tar.clone(), archives::gzip(&tar), archives::xz(&tar), archives::bzip2(&tar)] {
        let error = load(&fixture, &archive).unwrap_err();
        assert!(error.to_string().contains("skep image import"), "{error}");
    }
}

#[test]
fn old_docker_archive_format_can_be_loaded() {
    let fixture = Fixture::new();
    let (a, b) = (layer("a"), layer("b"));
    let config = config(&[&a, &b]);
    let images =
        load(&fixture, &old_layout(json!(["web:1", "docker.io/team/web:2"]), &config, &[&a, &b]).finish()).unwrap();
    assert_eq!(images[0].id, Digest::of(&config).to_string());
    assert_eq!(images[0].references, ["team/web:2", "web:1"]);
    assert_eq!(
        (images[0].created.as_str(), images[0].config.cmd.as_slice()),
        ("2024-01-02T03:04:05Z", &["sh".to_owned()][..])
    );
    assert!(images[0].layers[0].join("a").exists() && images[0].layers[1].join("b").exists());
    assert_eq!(fixture.store.list(), images);
}

#[test]
fn layer_file_can_be_a_symbolic_link() {
    let fixture = Fixture::new();
    let a = layer("a");
    let config = config(&[&a, &a]);
    let manifest =
        json!([{"Config": "c.json", "RepoTags": null, "Layers": ["1/layer.tar", "2/layer.tar"]}]).to_string();
    let tar = Tar::new().link("1/layer.tar", "../2/layer.tar").file("2/layer.tar", &a).file("c.json", &config);
    let images = load(&fixture, &archives::gzip(&tar.file("manifest.json", manifest.as_bytes()).finish())).unwrap();
    assert_eq!((images[0].layers.len(), images[0].references.len()), (1, 0), "overlayfs takes a directory once");
}

#[test]
fn image_with_two_manifests_is_loaded_once() {
    let fixture = Fixture::new();
    let a = layer("a");
    let config = config(&[&a]);
    let mut layout = Layout::default();
    let descriptor = named(layout.manifest(&config, std::slice::from_ref(&a)), "docker.io/library/web:1");
    let manifest = json!([{"Config": format!("blobs/sha256/{}", hex(&config)), "RepoTags": ["web:1"],
        "Layers": [format!("blobs/sha256/{}", hex(&a))]}]);
    let mut tar = layout.finish(&[descriptor]);
    tar.truncate(tar.len() - 1024);
    tar.extend(Tar::new().file("manifest.json", manifest.to_string().as_bytes()).finish());
    assert_eq!(load(&fixture, &tar).unwrap()[0].references, ["web:1"]);
    assert_eq!(fixture.store.list().len(), 1);
}

#[test]
fn compressed_layers_of_an_oci_layout_are_loaded() {
    let fixture = Fixture::new();
    let (a, b, c) = (layer("a"), layer("b"), layer("c"));
    let mut layout = Layout::default();
    let manifest = layout.manifest(&config(&[&a, &b, &c]), &[archives::gzip(&a), archives::zstd(&b), c.clone()]);
    let digest = manifest["digest"].as_str().unwrap().to_owned();
    let images = load(&fixture, &layout.finish(&[named(manifest, "docker.io/library/web:1")])).unwrap();
    assert_eq!((images[0].layers.len(), images[0].references.as_slice()), (3, &["web:1".to_owned()][..]));
    assert_eq!(fixture.store.get(&format!("web@{digest}")).unwrap(), images[0]);
}

#[test]
fn image_for_this_platform_is_found_in_a_nested_index() {
    let fixture = Fixture::new();
    let (a, b) = (layer("a"), layer("b"));
    let mut layout = Layout::default();
    let other = for_platform(layout.manifest(&config_for(&[&b], "s390x"), &[b]), "s390x");
    let ours = for_platform(layout.manifest(&config(&[&a]), &[a]), machine_architecture());
    let index = named(layout.index(&[other, ours]), "web");
    let images = load(&fixture, &layout.finish(&[index])).unwrap();
    assert_eq!((images.len(), images[0].architecture.as_str()), (1, machine_architecture()));
    assert_eq!(fixture.count("layers"), 1, "the other platform's layer is gone");
}

#[test]
fn best_platform_is_loaded_whatever_the_order() {
    let wanted = crate::oci::Platform::parse("linux/amd64/v3").unwrap();
    let table: [(&[&str], &str); 4] = [
        (&["386"], "386"),
        (&["386", "amd64"], "amd64"),
        (&["amd64", "amd64/v2", "amd64/v4", "386"], "amd64/v2"),
        (&["386", "amd64/v3", "amd64"], "amd64/v3"),
    ];
    for ((offered, best), is_nested) in table.into_iter().flat_map(|row| [(row, false), (row, true)]) {
        let (fixture, mut layout) = (Fixture::new(), Layout::default());
        let entry = |platform: &&str| {
            let (architecture, variant) = platform.split_once('/').unwrap_or((platform, ""));
            let files = layer(platform);
            let mut entry = layout.manifest(&config_for(&[&files], architecture), std::slice::from_ref(&files));
            entry["platform"] = json!({"os": "linux", "architecture": architecture, "variant": variant});
            named(entry, "web")
        };
        let entries: Vec<Value> = offered.iter().map(entry).collect();
        let top = if is_nested { vec![named(layout.index(&entries), "web")] } else { entries };
        let images = fixture.store.load_for(&mut &layout.finish(&top)[..], &wanted).unwrap().images;
        assert!(images.len() == 1 && images[0].layers[0].join(best).is_file(), "{offered:?}");
    }
}

#[test]
fn layers_without_padding_or_content_are_loaded_and_saved() {
    let a = layer("a");
    for layers in [&[&a[..513]][..], &[&a[..600]], &[&a[..1024]], &[&a[..0]], &[]] {
        let (fixture, mut saved) = (Fixture::new(), Vec::new());
        let loaded = load(&fixture, &old_layout(json!(["web"]), &config(layers), layers).cut()).unwrap();
        fixture.store.save(&["web".to_owned()], &mut saved).unwrap();
        assert_eq!(load(&Fixture::new(), &saved).unwrap()[0].id, loaded[0].id);
    }
    let cut = load(&Fixture::new(), &old_layout(json!(["web"]), &config(&[&a]), &[]).cut()[..1024]);
    assert_matches!(cut, Err(ImageError::Archive { refusal: ArchiveRefusal::Truncated }));
}

#[test]
fn image_for_another_platform_is_loaded_on_request() {
    let fixture = Fixture::new();
    let (a, b) = (layer("a"), layer("b"));
    let mut layout = Layout::default();
    let ours = for_platform(layout.manifest(&config(&[&a]), &[a]), machine_architecture());
    let other = for_platform(layout.manifest(&config_for(&[&b], "s390x"), &[b]), "s390x");
    let index = named(layout.index(&[ours, other]), "web");
    let platform = crate::oci::Platform::parse("linux/s390x").unwrap();
    let images = fixture.store.load_for(&mut &layout.finish(&[index])[..], &platform).unwrap().images;
    assert_eq!((images.len(), images[0].architecture.as_str()), (1, "s390x"));
}

#[test]
fn error_for_a_platform_mismatch_shows_the_available_platforms() {
    let fixture = Fixture::new();
    let a = layer("a");
    let mut layout = Layout::default();
    let first = for_platform(layout.manifest(&config_for(&[&a], "s390x"), std::slice::from_ref(&a)), "s390x");
    let second = layout.manifest(&config_for(&[&a], "riscv64"), &[a]);
    let index = layout.index(&[first, second]);
    let error = load(&fixture, &layout.finish(&[index])).unwrap_err();
    assert!(error.to_string().ends_with("the archive has only linux/riscv64, linux/s390x"), "{error}");
    assert_eq!((fixture.count("layers"), fixture.count("tmp"), fixture.count("configs")), (0, 0, 0));
}

#[test]
fn images_from_different_archives_share_their_layers() {
    let fixture = Fixture::new();
    let (a, b, c) = (layer("a"), layer("b"), layer("c"));
    let first = load(&fixture, &old_layout(json!(["one"]), &config(&[&a, &b]), &[&a, &b]).finish()).unwrap();
    let mut layout = Layout::default();
    let manifest = layout.manifest(&config(&[&a, &c]), &[a.clone(), c]);
    let second = load(&fixture, &layout.finish(&[named(manifest, "two")])).unwrap();
    assert_eq!(first[0].layers[0], second[0].layers[0]);
    assert_eq!(fixture.count("layers"), 3);
}

#[test]
fn content_with_a_wrong_digest_is_refused() {
    let (a, b) = (layer("a"), layer("b"));
    let wrong = |error: ImageError| assert!(matches!(error, ImageError::WrongDigest { .. }), "{error}");
    let fixture = Fixture::new();
    wrong(load(&fixture, &old_layout(json!(["web"]), &config(&[&a]), &[&b]).finish()).unwrap_err());
    for kind in 0..3 {
        let mut layout = Layout::default();
        let manifest = layout.manifest(&config(&[&a]), std::slice::from_ref(&a));
        let tar = layout.finish(&[named(manifest, "web")]);
        wrong(load(&fixture, &tampered(&tar, kind)).unwrap_err());
    }
    assert!(fixture.store.list().is_empty());
    assert_eq!((fixture.count("layers"), fixture.count("tmp"), fixture.count("configs")), (0, 0, 0));
}

/// Returns a copy of the archive in which one byte of a blob is changed. `blob` is the index of
/// this blob.
fn tampered(tar: &[u8], blob: usize) -> Vec<u8> {
    let mut tar = tar.to_vec();
    let names: Vec<usize> = (0..tar.len() / 512)
        .map(|block| block * 512)
        .filter(|at| tar[*at..].starts_with(b"blobs/sha256/") && tar[*at + 13] != 0)
        .collect();
    let content = names[blob] + 512;
    // For a layer, change the name of its first member. For JSON, change the first key.
    let at = if tar[content] == b'{' { content + 2 } else { content + 512 };
    tar[at] ^= 1;
    tar
}

#[test]
fn archive_with_a_missing_layer_is_refused() {
    let fixture = Fixture::new();
    let a = layer("a");
    let config = config(&[&a]);
    let manifest = json!([{"Config": "c.json", "RepoTags": null, "Layers": ["gone.tar"]}]).to_string();
    let tar = Tar::new().file("manifest.json", manifest.as_bytes()).file("c.json", &config).finish();
    assert_matches!(load(&fixture, &tar), Err(ImageError::MissingMember { name }) if name == "gone.tar");
    assert_matches!(load(&fixture, &a), Err(ImageError::NotAnImage));
    let broken = Tar::new().file("manifest.json", b"[{]").finish();
    assert_matches!(load(&fixture, &broken), Err(ImageError::InvalidJson { .. }));
}

#[test]
fn deeply_nested_indexes_are_refused() {
    let fixture = Fixture::new();
    let mut layout = Layout::default();
    let mut index = layout.index(&[]);
    for _ in 0..4 {
        index = layout.index(&vec![index; 20]);
    }
    assert_matches!(load(&fixture, &layout.finish(&[index])), Err(ImageError::Inconsistent { .. }));
    let mut layout = Layout::default();
    let index = (0..500).fold(layout.index(&[]), |index, _| layout.index(&[index]));
    assert_matches!(load(&fixture, &layout.finish(&[index])), Err(ImageError::Inconsistent { .. }));
}

#[test]
fn archive_without_an_image_is_refused() {
    let fixture = Fixture::new();
    let empty = Tar::new().file("manifest.json", b"[]").finish();
    assert_matches!(load(&fixture, &empty), Err(ImageError::Inconsistent { why: "it names no image", .. }));
}

#[test]
fn damage_at_the_end_of_a_compressed_archive_is_detected() {
    let fixture = Fixture::new();
    let a = layer("a");
    let tar = old_layout(json!(["web"]), &config(&[&a]), &[&a]).finish();
    for packed in [archives::gzip(&tar), archives::zstd(&tar), archives::xz(&tar)] {
        let mut wrong = packed.clone();
        let last = wrong.len() - 1;
        wrong[last] ^= 1;
        assert!(load(&fixture, &wrong).is_err());
        let cut = load(&fixture, &packed[..packed.len() - 1]);
        assert_matches!(cut, Err(ImageError::Archive { refusal: ArchiveRefusal::Truncated }));
        assert!(load(&fixture, &packed).is_ok());
    }
}

#[test]
fn image_load_reports_only_the_names_in_the_archive() {
    let fixture = Fixture::new();
    let a = layer("a");
    load(&fixture, &old_layout(json!(["old"]), &config(&[&a]), &[&a]).finish()).unwrap();
    let manifest = json!([{"Config": "c.json", "RepoTags": ["new", "newer"], "Layers": ["a.tar"]},
        {"Config": "c.json", "RepoTags": ["newest"], "Layers": ["a.tar"]}]);
    let tar = Tar::new().file("c.json", &config(&[&a])).file("a.tar", &a);
    let images = load(&fixture, &tar.file("manifest.json", manifest.to_string().as_bytes()).finish()).unwrap();
    let names: Vec<&[String]> = images.iter().map(|image| image.references.as_slice()).collect();
    assert_eq!(names, [["new:latest", "newer:latest", "newest:latest"]]);
    assert_eq!(fixture.store.list()[0].references.len(), 4);
}

#[test]
fn saved_image_with_a_forbidden_member_is_refused() {
    let fixture = Fixture::new();
    let a = Tar::new().file("../x", b"x").finish();
    let error = load(&fixture, &old_layout(json!(["web"]), &config(&[&a]), &[&a]).finish()).unwrap_err();
    assert!(matches!(error, ImageError::Member { refusal: ArchiveRefusal::AboveRoot, .. }), "{error}");
    assert_eq!((fixture.count("layers"), fixture.count("tmp"), fixture.count("configs")), (0, 0, 0));
}
