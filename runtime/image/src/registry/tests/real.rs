//! Tests with a real registry, Debian's `docker-registry`, and with `skopeo` as another client.

use std::assert_matches;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tokio::sync::watch;

use super::openssl::Certificates;
use super::*;
use crate::ImageConfig;
use crate::registry::progress::PullProgress;

/// A running registry process. It ends when this value is dropped.
struct RealRegistry {
    process: Child,
    address: String,
    directory: TempDir,
}

impl RealRegistry {
    /// Starts a registry on a free port. Returns `None` if `docker-registry` or `skopeo` is not
    /// installed. `more` has further settings of its section `http`.
    async fn start(more: &str) -> Option<Self> {
        let has = |name: &str| Path::new("/usr/bin").join(name).exists();
        if !has("docker-registry") || !has("skopeo") {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs docker-registry and skopeo");
            eprintln!("SKIP: this test needs docker-registry and skopeo");
            return None;
        }
        // No other test uses this address, so the port stays free until the registry binds it.
        let address = TcpListener::bind("127.0.0.2:0").unwrap().local_addr().unwrap().to_string();
        let directory = tempfile::tempdir().unwrap();
        let (config, storage) = (directory.path().join("config.yml"), directory.path().join("storage"));
        let text = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: {address}, {more}}}\n",
            storage.display()
        );
        fs::write(&config, text).unwrap();
        let mut command = Command::new("docker-registry");
        let process = command.arg("serve").arg(config).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let registry = Self { process, address, directory };
        let start = Instant::now();
        while tokio::net::TcpStream::connect(&registry.address).await.is_err() {
            assert!(start.elapsed() < Duration::from_secs(60), "the registry does not answer");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Some(registry)
    }

    fn name(&self, name: &str) -> String {
        format!("{}/{name}", self.address)
    }

    /// Runs `skopeo` and returns its output.
    fn skopeo(&self, arguments: &[&str]) -> String {
        let output = Command::new("skopeo").args(arguments).current_dir(self.directory.path()).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn digest(&self, name: &str) -> String {
        let image = format!("docker://{}", self.name(name));
        self.skopeo(&["inspect", "--tls-verify=false", "--format", "{{.Digest}}", &image])
    }
}

impl Drop for RealRegistry {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// The image has a small and a large layer, because only large layers need several requests.
#[tokio::test]
async fn image_pushed_to_a_real_registry_can_be_pulled_again() {
    let Some(registry) = RealRegistry::start("").await else { return };
    let (node, other) = (Node::new(), Node::new());
    let (images, first) = (&node.registries.images, registry.name("a/web:1"));
    let base = images.import(&mut &tar(1, 10)[..], "base", ImageConfig::default()).unwrap();
    let layer = crate::NewLayer { parent: base.id, name: first.clone(), ..Default::default() };
    let image = images.commit_layer(crate::LayerFiles::Archive(&mut &tar(2, 1_500_000)[..]), layer).unwrap();
    let push = async |node: &Node, name: &str| {
        let progress = watch::Sender::new(PullProgress::default());
        let pushed = node.registries.push(&ImageReference::parse(name).unwrap(), None, &progress).await.unwrap();
        let states: Vec<LayerState> = progress.borrow().layers.iter().map(|layer| layer.state).collect();
        (pushed.digest.to_string(), states)
    };
    let (digest, states) = push(&node, &first).await;
    assert_eq!((digest.clone(), states), (registry.digest("a/web:1"), vec![LayerState::Pushed; 2]));

    let pulled = other.pull(&first).await.unwrap();
    assert_eq!((pulled.digest.to_string(), &pulled.image.id), (digest.clone(), &image.id));
    let second = registry.name("b/web:1");
    other.registries.images.tag(&first, &second).unwrap();
    assert_eq!(push(&other, &second).await, (digest.clone(), vec![LayerState::Mounted; 2]));
    assert_eq!(push(&other, &second).await, (digest, vec![LayerState::Exists; 2]));

    let mut saved = fs::File::create(registry.directory.path().join("saved.tar")).unwrap();
    images.save(std::slice::from_ref(&first), &mut saved).unwrap();
    for (source, target) in [("docker-archive:saved.tar", "c/docker:1"), ("oci-archive:saved.tar", "c/oci:1")] {
        let to = format!("docker://{}", registry.name(target));
        registry.skopeo(&["copy", "--quiet", "--dest-tls-verify=false", source, &to]);
        assert_eq!(Node::new().pull(&registry.name(target)).await.unwrap().image.id, image.id, "{source}");
    }
}

#[tokio::test]
async fn real_registry_accepts_the_client_certificate() {
    let made = Certificates::new();
    made.authority("root", "P-521", "");
    let (certificate, key) = (made.path("root.cert"), made.path("root.key"));
    let tls = format!("tls: {{certificate: {0}, key: {1}, clientcas: [{0}]}}", certificate.display(), key.display());
    let Some(registry) = RealRegistry::start(&tls).await else { return };
    let mut settings = RegistrySettings::default();
    settings.certificate_dirs = vec![made.path("")];
    let node = Node::with(settings);
    let refused = node.registries.log_in(&registry.address, &password()).await;
    assert_matches!(refused, Err(RegistryError::ClientCertificate { .. }));
    fs::create_dir(made.path(&registry.address)).unwrap();
    for curve in ["P-256", "P-521"] {
        made.bare(&format!("{}/client", registry.address), curve, "root");
        node.registries.log_in(&registry.address, &password()).await.unwrap();
    }
}
