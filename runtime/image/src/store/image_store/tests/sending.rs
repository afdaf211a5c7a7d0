//! Tests how images are saved and prepared for registries.

use std::assert_matches;

use serde_json::{Value, json};
use skep_image_reference::ImageReference;

use super::receiving::{remote, tar};
use super::*;
use crate::oci::Document;
use crate::{OutgoingImage, PackedLayer};

impl Fixture {
    fn save(&self, references: &[&str]) -> Result<Vec<u8>, ImageError> {
        let mut archive = Vec::new();
        let references: Vec<String> = references.iter().map(|&text| text.to_owned()).collect();
        self.store.save(&references, &mut archive).map(|_| archive)
    }

    fn send(&self, name: &str) -> (OutgoingImage, Vec<PackedLayer>, Document) {
        let outgoing = self.store.send(&ImageReference::parse(name).unwrap()).unwrap();
        let layers: Vec<PackedLayer> = outgoing.layers().iter().map(|layer| outgoing.pack(layer).unwrap()).collect();
        let manifest = outgoing.manifest(&layers);
        (outgoing, layers, manifest)
    }
}

/// Returns the members of an archive.
fn members(archive: &[u8]) -> BTreeMap<String, Vec<u8>> {
    let mut reader = tar::Archive::new(archive);
    let entries = reader.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        (entry.path().unwrap().to_str().unwrap().to_owned(), content)
    });
    entries.collect()
}

fn json_file(members: &BTreeMap<String, Vec<u8>>, name: &str) -> Value {
    serde_json::from_slice(&members[name]).unwrap()
}

#[test]
fn saved_images_can_be_loaded_again() {
    let fixture = Fixture::new();
    let layers = [Tar::new().directory("a/", 0o700).file("a/b", &[1; 3_000]).finish(), tar(b"two")];
    fixture.pull(&remote(&layers), "reg.io:5000/team/web:1").unwrap();
    fixture.store.tag("reg.io:5000/team/web:1", "web:2").unwrap();
    let imported = fixture.import(&layers[0], "base").unwrap();
    let archive = fixture.save(&["reg.io:5000/team/web", "web:2", "base", &imported.id]).unwrap();
    assert!(archive == fixture.save(&["base", "web:2", "reg.io:5000/team/web:1"]).unwrap(), "it is deterministic");
    let members = members(&archive);
    for layer in &layers {
        assert!(members[&format!("blobs/sha256/{}", Digest::of(layer).hex())] == *layer);
    }
    let top = Digest::of(&layers[1]);
    let expected = json!({"base": {"latest": Digest::of(&layers[0]).hex()}, "web": {"2": top.hex()},
        "reg.io:5000/team/web": {"1": top.hex()}});
    assert_eq!(json_file(&members, "repositories"), expected);
    let index = json_file(&members, "index.json");
    let names: Vec<&Value> = index["manifests"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| &it["annotations"]["io.containerd.image.name"])
        .collect();
    assert_eq!(names.len(), 3);
    assert!(names.contains(&&json!("docker.io/library/web:2")) && names.contains(&&json!("reg.io:5000/team/web:1")));

    let other = Fixture::new();
    let loaded = other.store.load(&mut &archive[..]).unwrap().images;
    let ids =
        |store: &ImageStore| store.list().into_iter().map(|image| (image.references, image.id)).collect::<Vec<_>>();
    assert_eq!((loaded.len(), ids(&other.store)), (2, ids(&fixture.store)));
    assert!(other.save(&["base", "web", "reg.io:5000/team/web"]).unwrap() == archive, "loaded images can be saved");
    let without_manifest: Vec<(&String, &Vec<u8>)> =
        members.iter().filter(|(name, _)| *name != "manifest.json" && !name.ends_with('/')).collect();
    let layout = without_manifest.into_iter().fold(Tar::new(), |tar, (name, content)| tar.file(name, content));
    assert_eq!(Fixture::new().store.load(&mut &layout.finish()[..]).unwrap().images.len(), 2, "it is an OCI layout");
}

#[test]
fn image_without_a_name_can_be_saved_by_its_id() {
    let fixture = Fixture::new();
    let image = fixture.import(&tar(b"one"), "web:1").unwrap();
    let members = members(&fixture.save(&[&image.id[..20]]).unwrap());
    assert_eq!(json_file(&members, "manifest.json")[0]["RepoTags"], Value::Null);
    assert!(!members.contains_key("repositories"));
    assert_matches!(fixture.save(&["web:1", "none"]), Err(ImageError::NotFound { .. }));
    let hello = root_or_skip("hello belongs to root").map(|()| fixture.save(&["skep/hello"]).unwrap());
    assert!(hello.is_none_or(|archive| Fixture::new().store.load(&mut &archive[..]).is_ok()));
}

#[test]
fn damaged_layer_is_not_saved() {
    let fixture = Fixture::new();
    let image = fixture.import(&tar(b"one"), "web").unwrap();
    fs::write(image.layers[0].join("a"), b"two").unwrap();
    assert_matches!(fixture.save(&["web"]), Err(ImageError::WrongDigest { .. }));
    fs::write(image.layers[0].join("a"), b"").unwrap();
    assert_matches!(fixture.save(&["web"]), Err(ImageError::Archive { refusal: ArchiveRefusal::Truncated }));
}

#[test]
fn pulled_image_is_sent_with_its_original_manifest() {
    let fixture = Fixture::new();
    let remote = remote(&[tar(b"one"), tar(b"two")]);
    fixture.pull(&remote, "reg.io/web").unwrap();
    fixture.store.tag("reg.io/web", "other.io/web").unwrap();
    let (outgoing, layers, manifest) = fixture.send("other.io/web");
    assert_eq!((&manifest, outgoing.config()), (&remote.manifest, &remote.config));
    for (layer, content) in layers.iter().zip(&remote.layers) {
        assert!(fs::read(&layer.path).unwrap() == *content);
    }
    assert_eq!(outgoing.layers()[0].repositories, ["reg.io/web".to_owned()].into());
    assert_eq!(manifest.manifest_type(), "application/vnd.oci.image.manifest.v1+json");
}

#[test]
fn repeated_push_reuses_the_compressed_layer() {
    let mut fixture = Fixture::new();
    let content = tar(b"one");
    let image = fixture.import(&content, "web:1").unwrap();
    let (outgoing, layers, manifest) = fixture.send("web:1");
    assert_eq!(fixture.count("blobs"), 1);
    let mut unpacked = Vec::new();
    flate2::read::GzDecoder::new(&fs::read(&layers[0].path).unwrap()[..]).read_to_end(&mut unpacked).unwrap();
    assert!(unpacked == content && outgoing.layers()[0].repositories.is_empty());
    outgoing.finish(&ImageReference::parse("reg.io/web:1").unwrap(), &manifest, &layers).unwrap();
    drop(outgoing);
    fixture.reopen();
    let by_digest = format!("reg.io/web@{}", manifest.digest());
    assert_eq!(fixture.store.get(&by_digest).unwrap().repo_digests, [by_digest]);
    let (outgoing, again, same_manifest) = fixture.send("web:1");
    assert_eq!((again[0].digest.clone(), &same_manifest), (layers[0].digest.clone(), &manifest));
    assert_eq!(outgoing.layers()[0].repositories, ["reg.io/web".to_owned()].into());
    drop(outgoing);
    fixture.store.remove(&image.id, true).unwrap();
    assert_eq!(fixture.count("blobs"), 0);
}

/// A pulled image and an imported image share a layer. After the pulled image is removed, the store
/// still needs the compressed layer to push the imported image.
#[test]
fn compressed_layer_is_kept_while_another_image_needs_it() {
    let fixture = Fixture::new();
    fixture.pull(&remote(&[tar(b"one")]), "reg.io/web").unwrap();
    let saved = fixture.save(&["reg.io/web"]).unwrap();
    let config = ImageConfig { cmd: vec!["x".to_owned()], ..ImageConfig::default() };
    fixture.store.import(&mut &tar(b"one")[..], "local", config).unwrap();
    fixture.store.remove("reg.io/web", false).unwrap();
    assert_eq!(fixture.send("local").1.len(), 1);
    assert!(fixture.save(&["local"]).unwrap().len() >= saved.len() / 2);
}

#[test]
fn image_files_are_not_deleted_while_being_sent() {
    let fixture = Fixture::new();
    fixture.pull(&remote(&[tar(b"one")]), "web").unwrap();
    let (outgoing, layers, _) = fixture.send("web");
    fixture.store.remove("web", true).unwrap();
    assert!(layers[0].path.exists());
    drop(outgoing);
    fixture.store.prune(false, &|_| false).unwrap();
    assert!(!layers[0].path.exists());
}

#[test]
fn automatic_cleanup_keeps_a_tag_until_a_registry_has_it() {
    let mut fixture = Fixture::new();
    let collect = |fixture: &Fixture| {
        fixture.store.free_space(u64::MAX, std::time::Duration::ZERO).unwrap();
        fixture.store.list().into_iter().flat_map(|image| image.references).collect::<Vec<_>>()
    };
    fixture.pull(&remote(&[tar(b"old")]), "reg.io/web:1").unwrap();
    fixture.store.tag("reg.io/web:1", "reg.io/web:known-good").unwrap();
    fixture.reopen();
    assert_eq!(collect(&fixture), ["reg.io/web:1", "reg.io/web:known-good"]);

    // The user moves the pulled name back to the old image, so the registry has another image there.
    fixture.pull(&remote(&[tar(b"new")]), "reg.io/web:1").unwrap();
    fixture.store.tag("reg.io/web:known-good", "reg.io/web:1").unwrap();
    fixture.store.remove("reg.io/web:known-good", false).unwrap();
    assert_eq!(collect(&fixture), ["reg.io/web:1"]);

    let (outgoing, layers, manifest) = fixture.send("reg.io/web:1");
    outgoing.finish(&ImageReference::parse("reg.io/web:1").unwrap(), &manifest, &layers).unwrap();
    drop((outgoing, layers));
    fixture.pull(&remote(&[tar(b"other")]), "reg.io/other:1").unwrap();
    fixture.pull(&remote(&[tar(b"other")]), "reg.io/other:2").unwrap();
    fixture.reopen();
    assert_eq!(collect(&fixture), Vec::<String>::new());
}

#[test]
fn exported_image_reuses_a_layer_that_the_node_has_imported() {
    let (source, mut target, layer) = (Fixture::new(), Fixture::new(), tar(b"base"));
    let config = ImageConfig { env: vec!["A=1".to_owned()], ..Default::default() };
    let id = Digest::parse(&source.store.import(&mut &layer[..], "web", config).unwrap().id).unwrap();
    let (manifest, mut blobs) = (source.store.export_blobs(&id).unwrap(), source.store.cluster_blobs());
    fs::remove_file(blobs.path(&source.send("web").1[0].digest)).unwrap();
    target.import(&layer, "base").unwrap();
    let mut install = |exported| target.store.install_blobs("web", manifest.digest(), exported, &mut blobs);
    assert!(install(None).is_err(), "a pushed image must bring its layers");
    install(Some(&id)).unwrap();

    target.store.remove("base", false).unwrap();
    target.reopen();
    assert_eq!(target.store.export_blobs(&id).unwrap().digest(), manifest.digest());
    let saved = members(&target.save(&[&id.to_string()]).unwrap());
    assert!(saved[&format!("blobs/sha256/{}", Digest::of(&layer).hex())] == layer);
}
