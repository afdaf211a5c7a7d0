//! Tests how images are named, pinned and removed.

use std::assert_matches;
use std::time::Duration;

use super::*;
use crate::RemovedImage;
use crate::store::{DiskWatermarks, RemovedImages};

impl Fixture {
    /// Removes a name or an image, and returns the lines that Docker would print.
    fn remove(&self, reference: &str, force: bool) -> Result<Vec<String>, ImageError> {
        Ok(self.store.remove(reference, force)?.iter().map(ToString::to_string).collect())
    }
}

fn image(fixture: &Fixture, content: &[u8], name: &str) -> Image {
    fixture.import(&Tar::new().file("a", content).finish(), name).unwrap()
}

#[test]
fn removing_the_last_name_removes_the_image() {
    let mut fixture = Fixture::new();
    let web = image(&fixture, b"web", "web");
    fixture.store.tag("web", "web:two").unwrap();
    assert_eq!(fixture.remove("web", false).unwrap(), ["Untagged: web:latest"]);
    let lines = fixture.remove("web:two", false).unwrap();
    let layer = format!("Deleted: sha256:{}", web.layers[0].file_name().unwrap().to_str().unwrap());
    assert_eq!(lines, ["Untagged: web:two".to_owned(), format!("Deleted: {}", web.id), layer]);
    assert_eq!((fixture.count("layers"), fixture.count("configs")), (0, 0));
    wait_until("tmp is empty", || fixture.count("tmp") == 0);
    fixture.reopen();
    assert!(fixture.store.list().is_empty());
}

#[test]
fn shared_layers_are_kept_when_one_image_is_removed() {
    let fixture = Fixture::new();
    image(&fixture, b"same", "one");
    let config = ImageConfig { cmd: vec!["other".to_owned()], ..ImageConfig::default() };
    let tar = Tar::new().file("a", b"same").finish();
    let two = fixture.store.import(&mut &tar[..], "two", config).unwrap();
    assert_eq!(fixture.remove("one", false).unwrap().len(), 2, "name and image, but no layer");
    assert_eq!(fixture.store.pin("two", "c").unwrap(), two);
}

#[test]
fn removal_by_id_needs_force_if_the_image_has_several_names() {
    let fixture = Fixture::new();
    let id = image(&fixture, b"a", "web").id;
    fixture.store.tag("web", "web:two").unwrap();
    assert_matches!(fixture.remove(&id, false), Err(ImageError::MustForce { references: 2, .. }));
    let lines = fixture.remove(&id[7..19], true).unwrap();
    assert_eq!(lines[..2], ["Untagged: web:latest", "Untagged: web:two"]);
    assert!(fixture.store.list().is_empty());
}

#[test]
fn image_in_use_cannot_be_removed() {
    let fixture = Fixture::new();
    let web = fixture.store.pin(&image(&fixture, b"a", "web").id, "container-1").unwrap();
    for text in ["web", &web.id] {
        let error = fixture.remove(text, false).unwrap_err();
        assert!(matches!(&error, ImageError::InUse { user, .. } if user == "container-1"), "{error}");
    }
    assert_eq!(fixture.remove("web", true).unwrap(), ["Untagged: web:latest"]);
    assert!(matches!(fixture.remove(&web.id, true), Err(ImageError::InUse { .. })), "there is no name left to take");
    assert!(web.layers[0].exists());
    fixture.store.unpin("container-1");
    fixture.store.unpin("nobody");
    assert_eq!(fixture.remove(&web.id, false).unwrap().len(), 2);
    assert!(!web.layers[0].exists());
}

#[test]
fn stopped_container_can_still_use_a_forcibly_removed_image() {
    let mut fixture = Fixture::new();
    let web = image(&fixture, b"a", "web");
    fixture.store.keep_for_container("c", "web", true).unwrap();
    assert_matches!(fixture.remove(&web.id, true), Err(ImageError::InUse { is_running: true, .. }));
    fixture.store.keep_for_container("c", &web.id, false).unwrap();
    assert_matches!(fixture.remove("web", false), Err(ImageError::InUse { is_running: false, .. }));
    assert_eq!(
        fixture.remove("web", true).unwrap(),
        ["Untagged: web:latest".to_owned(), format!("Deleted: {}", web.id)]
    );
    assert!(fixture.store.list().is_empty() && fixture.store.get(&web.id).is_err());
    fixture.reopen();
    fixture.store.keep_for_container("c", &web.id, false).unwrap();
    assert_eq!(fixture.store.pin(&web.id, "c").unwrap().layers, web.layers);
    fixture.store.unpin("c");
    fixture.store.prune(false, &|_| false).unwrap();
    assert!(web.layers[0].exists());
    fixture.store.release_container("c");
    fixture.store.prune(false, &|_| false).unwrap();
    assert!(!web.layers[0].exists());
}

/// Simulates a race: a container is created while its image is being removed.
#[test]
fn image_removal_fails_if_a_container_starts_to_use_the_image() {
    let fixture = Fixture::new();
    let web = image(&fixture, b"a", "web");
    let removed = fixture.store.commit(&StagedContent::default(), |catalogue| {
        fixture.store.pin("web", "c")?;
        catalogue.remove_image(&Digest::parse(&web.id).unwrap(), false);
        Ok(())
    });
    assert_matches!(removed, Err(ImageError::InUse { .. }));
    assert!(fixture.store.get("web").unwrap().layers[0].exists());
}

#[test]
fn pruning_removes_unused_images() {
    let fixture = Fixture::new();
    image(&fixture, b"12345", "web");
    let new = image(&fixture, b"1", "web");
    let keep_all = fixture.store.prune(false, &|_| true).unwrap();
    assert_eq!(keep_all, RemovedImages::default());
    let pruned = fixture.store.prune(false, &|_| false).unwrap();
    assert_eq!((pruned.images.len(), pruned.freed_bytes), (2, 5), "an image and its layer");
    fixture.store.pin("web", "c").unwrap();
    assert_eq!(fixture.store.prune(true, &|_| false).unwrap().images, []);
    fixture.store.unpin("c");
    let pruned = fixture.store.prune(true, &|_| false).unwrap().images;
    assert_eq!(pruned[..2], [RemovedImage::Untagged("web:latest".to_owned()), RemovedImage::Deleted(new.id)]);
}

#[test]
fn least_recently_used_image_is_removed_first() {
    let fixture = Fixture::new();
    let [one, two, three] =
        [b"aaa", b"bbb", b"ccc"].map(|content| fixture.import(&Tar::new().file("a", content).finish(), "").unwrap());
    let local = image(&fixture, b"ddd", "only-here");
    let age = |image: &Image, seconds: u64| {
        let path = fixture.directory.path().join("images/configs").join(&image.id["sha256:".len()..]);
        let time = SystemTime::now() - Duration::from_secs(seconds);
        fs::File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
    };
    [(&one, 5_000), (&two, 9_000), (&three, 7_000), (&local, 9_999)]
        .into_iter()
        .for_each(|(image, seconds)| age(image, seconds));
    fixture.store.pin(&two.id, "c").unwrap();
    fixture.store.unpin("c");
    let recent = Duration::from_secs(600);
    assert_eq!(fixture.store.free_space(2, recent).unwrap().freed_bytes, 3);
    assert!(!three.layers[0].exists() && one.layers[0].exists(), "this is enough");
    fixture.store.free_space(2, recent).unwrap();
    assert!(!one.layers[0].exists());
    assert_eq!(
        fixture.store.free_space(u64::MAX, recent).unwrap(),
        RemovedImages::default(),
        "it was used a moment ago"
    );
    fixture.store.free_space(u64::MAX, Duration::ZERO).unwrap();
    assert_eq!(fixture.store.list(), [local]);
    let never = DiskWatermarks { high_percent: 100, low_percent: 0 };
    assert_eq!(fixture.store.collect_garbage(never).unwrap(), RemovedImages::default());
}

#[test]
fn shared_layers_are_reported_separately_in_the_disk_usage() {
    let fixture = Fixture::new();
    let base = image(&fixture, b"12345", "base");
    let new = crate::NewLayer { parent: base.id.clone(), name: "web".to_owned(), ..Default::default() };
    let tar = Tar::new().file("b", b"12").finish();
    fixture.store.commit_layer(crate::LayerFiles::Archive(&mut &tar[..]), new).unwrap();
    image(&fixture, b"123", "other");
    fixture.store.keep_for_container("c", "web", false).unwrap();
    fixture.store.pin("web", "c").unwrap();
    let usage = fixture.store.usage();
    assert_eq!(usage.layers_bytes, 10);
    let rows: Vec<_> = usage.images.iter().map(|it| (it.image.size_bytes, it.shared_bytes, it.containers)).collect();
    assert_eq!(rows, [(5, 5, 0), (3, 0, 0), (7, 5, 1)]);
}

#[test]
fn image_in_use_can_be_untagged_if_it_has_another_name() {
    let fixture = Fixture::new();
    image(&fixture, b"a", "web");
    fixture.store.tag("web", "web:two").unwrap();
    fixture.store.pin("web", "c").unwrap();
    assert_eq!(fixture.remove("web:two", false).unwrap(), ["Untagged: web:two"]);
}

#[test]
fn image_can_be_used_by_id_after_a_daemon_restart() {
    let mut fixture = Fixture::new();
    let web = image(&fixture, b"a", "web");
    fixture.reopen();
    fixture.store.pin(&web.id, "c").unwrap();
    assert_matches!(fixture.remove("web", false), Err(ImageError::InUse { .. }));
}

#[test]
fn imported_image_takes_over_an_existing_name() {
    let fixture = Fixture::new();
    let old = image(&fixture, b"old", "web");
    let new = image(&fixture, b"new", "web");
    let listed: Vec<(String, usize)> =
        fixture.store.list().iter().map(|image| (image.id.clone(), image.references.len())).collect();
    assert_eq!(listed, [(new.id.clone(), 1), (old.id, 0)], "the one without a name comes last");
    assert_eq!(fixture.store.get("web").unwrap().id, new.id);
}

#[test]
fn ambiguous_id_prefix_is_refused() {
    let fixture = Fixture::new();
    let mut seen = BTreeMap::new();
    let shared = (0_u32..2_000).find_map(|number| {
        let id = image(&fixture, &number.to_le_bytes(), "web").id;
        let prefix = id[7..9].to_owned();
        seen.insert(prefix.clone(), id).map(|_| prefix)
    });
    let error = fixture.store.get(&shared.unwrap()).unwrap_err();
    assert!(matches!(error, ImageError::Ambiguous { matches: 2, .. }), "{error}");
}

#[test]
fn removed_hello_image_is_recreated_on_demand() {
    let Some(()) = root_or_skip("hello belongs to root") else { return };
    let fixture = Fixture::new();
    let first = fixture.store.pin("skep/hello", "c").unwrap();
    assert_matches!(fixture.remove("skep/hello", false), Err(ImageError::InUse { .. }));
    fixture.store.unpin("c");
    assert_eq!(fixture.remove("skep/hello", false).unwrap().len(), 3);
    assert!(fixture.store.list().is_empty());
    assert_eq!(fixture.store.get("skep/hello").unwrap(), first);
}

#[test]
fn hello_image_is_rebuilt_after_a_reboot() {
    let Some(()) = root_or_skip("hello belongs to root") else { return };
    let mut fixture = Fixture::new();
    let first = fixture.store.get("skep/hello").unwrap();
    let index = fixture.directory.path().join("images/index.json");
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    fs::write(&index, fs::read_to_string(&index).unwrap().replace(boot.trim(), "earlier")).unwrap();
    fs::write(first.layers[0].join("skep"), b"torn").unwrap();
    fixture.reopen();
    assert_eq!(fixture.store.pin(&first.id, "c").unwrap(), first);
    assert_eq!(fs::read(first.layers[0].join("skep")).unwrap(), b"#!program one");
}

#[test]
fn image_index_in_a_newer_format_is_refused() {
    let fixture = Fixture::new();
    image(&fixture, b"a", "web");
    let index = fixture.directory.path().join("images/index.json");
    fs::write(&index, fs::read_to_string(&index).unwrap().replace("\"version\": 1", "\"version\": 2")).unwrap();
    let error = ImageStore::open(fixture.directory.path(), Path::new("/x")).unwrap_err();
    assert!(matches!(error, ImageError::Index { .. }), "{error}");
    assert_eq!((fixture.count("layers"), fixture.count("configs")), (1, 1));
}

/// A cache that has the layer of one image.
#[derive(Debug)]
struct CacheOfImage(ImageStore, String);

impl Reclaimable for CacheOfImage {
    fn reclaim(&self, wanted_bytes: u64) -> u64 {
        if self.0.contains(&self.1) { 0 } else { wanted_bytes }
    }
}

#[test]
fn cache_gives_up_a_removed_image_before_the_next_image_goes() {
    let fixture = Fixture::new();
    let [built, other] = [b"aaa", b"bbb"].map(|content| image(&fixture, content, ""));
    let config = fixture.directory.path().join("images/configs").join(&built.id["sha256:".len()..]);
    fs::File::open(config).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let cache = Arc::new(CacheOfImage(fixture.store.clone(), built.id));
    fixture.store.share_disk_with(Arc::<CacheOfImage>::downgrade(&cache));
    fixture.store.free_space(100, Duration::ZERO).unwrap();
    assert_eq!(fixture.store.list(), [other]);
}
