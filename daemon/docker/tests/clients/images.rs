//! Tests the calls for images.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::Test;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] = &[
    ("images_can_be_named_listed_and_removed", images_can_be_named_listed_and_removed),
    ("ps_shows_the_id_of_an_image_whose_tag_has_moved", ps_shows_the_id_of_an_image_whose_tag_has_moved),
    ("saved_images_can_be_loaded", saved_images_can_be_loaded),
    ("image_errors_have_the_same_text_as_in_docker", image_errors_have_the_same_text_as_in_docker),
    ("pushed_image_can_be_pulled_again", pushed_image_can_be_pulled_again),
];

fn images_can_be_named_listed_and_removed(env: &TestEnv) {
    let id = env.import("busybox:1");
    assert!(id.starts_with("sha256:"), "{id}");
    env.run(&["tag", "busybox:1", "127.0.0.1:5000/me/bb:2"]);
    let names = env.run(&["images", "--format", "{{.Repository}}:{{.Tag}}"]);
    assert!(names.contains("busybox:1") && names.contains("127.0.0.1:5000/me/bb:2"), "{names}");
    assert_eq!(env.run(&["images", "--quiet", "--no-trunc", "--filter", "reference=busy*"]), id);
    let inspected = env.run(&[
        "image",
        "inspect",
        "127.0.0.1:5000/me/bb:2",
        "--format",
        "{{.Id}} {{json .Config.Cmd}} {{.Config.Labels.a}}",
    ]);
    assert_eq!(inspected, format!("{id} [\"sh\"] b"));
    assert_eq!(env.run(&["history", "--quiet", "--no-trunc", "busybox:1"]), id);
    assert!(env.run(&["system", "df"]).contains("Images"));
    assert_eq!(env.run(&["rmi", "busybox:1"]), "Untagged: busybox:1");
    let removed = env.run(&["rmi", "127.0.0.1:5000/me/bb:2"]);
    assert!(removed.contains(&format!("Deleted: {id}")), "{removed}");
    env.import("busybox:2");
    assert!(env.run(&["image", "prune", "--force"]).contains("Total reclaimed space: 0B"));
    assert!(env.run(&["image", "prune", "--force", "--all"]).contains("busybox:2"));
    assert_eq!(env.run(&["images", "--quiet"]), "");
}

fn ps_shows_the_id_of_an_image_whose_tag_has_moved(env: &TestEnv) {
    let id = env.import("busybox:1");
    env.run(&["create", "--name", "c1", "busybox:1"]);
    let shown = || env.run(&["ps", "--all", "--no-trunc", "--format", "{{.Image}}"]);
    assert_eq!(shown(), "busybox:1");
    env.run(&["commit", "c1", "busybox:1"]);
    assert_eq!(shown(), id);
}

fn saved_images_can_be_loaded(env: &TestEnv) {
    let id = env.import("busybox:1");
    env.run(&["save", "--output", "saved.tar", "busybox:1"]);
    env.run(&["rmi", "busybox:1"]);
    assert_eq!(env.run(&["load", "--input", "saved.tar"]), "Loaded image: busybox:1");
    assert_eq!(env.run(&["images", "--quiet", "--no-trunc"]), id);
    std::fs::write(env.path().join("damaged.tar"), vec![b'x'; 5 << 20]).unwrap();
    let refused = env.fail(&["load", "--input", "damaged.tar"]);
    assert!(refused.contains("archive"), "{refused}");
}

fn image_errors_have_the_same_text_as_in_docker(env: &TestEnv) {
    assert!(env.fail(&["image", "inspect", "nope"]).to_lowercase().contains("no such image: nope"));
    assert!(env.fail(&["rmi", "nope"]).contains("No such image: nope"));
    assert!(env.fail(&["save", "--output", "x.tar", "nope"]).contains("No such image: nope"));
    assert!(env.fail(&["pull", "127.0.0.1:1/nope"]).contains("127.0.0.1:1"));
    env.import("busybox:1");
    assert!(env.fail(&["tag", "busybox:1", "UPPER"]).contains("must be lowercase"));
}

/// A registry for one test.
struct Registry(Child);

impl Registry {
    fn start(dir: &Path) -> Self {
        let config = dir.join("registry.yml");
        let root = dir.join("registry").display().to_string();
        let text = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {root}}}}}\nhttp: {{addr: \"127.0.0.1:5000\"}}\n"
        );
        std::fs::write(&config, text).unwrap();
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(config).stdout(Stdio::null()).stderr(Stdio::null());
        let registry = Self(command.spawn().unwrap());
        let start = Instant::now();
        while std::net::TcpStream::connect("127.0.0.1:5000").is_err() {
            assert!(start.elapsed() < Duration::from_secs(30), "the registry does not start");
            std::thread::sleep(Duration::from_millis(20));
        }
        registry
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn pushed_image_can_be_pulled_again(env: &TestEnv) {
    if Command::new("docker-registry").arg("--version").stdout(Stdio::null()).status().is_err() {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs docker-registry");
        return println!("SKIP: this test needs docker-registry");
    }
    let (_registry, name) = (Registry::start(env.path()), "127.0.0.1:5000/me/bb:1");
    let id = env.import(name);
    let pushed = env.run(&["push", name]);
    assert!(
        pushed.contains("The push refers to repository [127.0.0.1:5000/me/bb]")
            && pushed.contains("1: digest: sha256:"),
        "{pushed}"
    );
    let digest = pushed.split(' ').find(|word| word.starts_with("sha256:")).unwrap();
    let described = env.get(&format!("/v1.51/distribution/{name}/json"));
    assert!(described.contains(digest) && described.contains("\"os\":\"linux\""), "{described}");
    env.run(&["rmi", name]);
    let pulled = env.run(&["pull", name]);
    assert!(pulled.contains(&format!("Digest: {digest}")), "{pulled}");
    assert!(pulled.contains(&format!("Status: Downloaded newer image for {name}")), "{pulled}");
    assert!(env.run(&["pull", name]).contains(&format!("Status: Image is up to date for {name}")));
    assert_eq!(env.run(&["images", "--quiet", "--no-trunc"]), id);
    let other = "127.0.0.1:5000/me/bb:other";
    env.run(&["tag", name, other]);
    env.run(&["push", other]);
    env.run(&["rmi", name, other]);
    env.run(&["pull", "--all-tags", "127.0.0.1:5000/me/bb"]);
    assert_eq!(env.run(&["image", "inspect", "--format", "{{.Id}}", name, other]), format!("{id}\n{id}"));
    let missing = env.fail(&["pull", "127.0.0.1:5000/me/bb:2"]);
    assert!(missing.contains("manifest for 127.0.0.1:5000/me/bb:2 not found"), "{missing}");
}
