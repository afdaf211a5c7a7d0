//! A real MinIO in the network between the machines.

use std::fs;
use std::process::{Child, Command, Stdio};

use crate::support::{SOON, TestNetwork, wait_for};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const ADDRESS: &str = "10.99.0.1:9000";

pub(crate) struct Bucket {
    server: Child,
    dir: tempfile::TempDir,
}

impl Bucket {
    /// Returns `None` if this machine cannot get MinIO.
    pub(crate) fn start(network: &TestNetwork) -> Option<Self> {
        let is_excused = std::env::var_os("SKEP_TEST_NO_MINIO").is_some();
        let prepare = || Command::new(format!("{ROOT}/tests/tools/prepare")).arg("minio").status().unwrap();
        if is_excused || !prepare().success() {
            assert!(is_excused || std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs MinIO");
            eprintln!("SKIP: this test needs MinIO; put minio or micromamba into PATH");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data/backups")).unwrap();
        fs::write(
            dir.path().join("aws"),
            "[default]\naws_access_key_id = tester\naws_secret_access_key = test-secret\n",
        )
        .unwrap();
        fs::write(dir.path().join("key"), "the key of the tests\n").unwrap();
        let program = format!("{ROOT}/target/tools/bin/minio");
        let mut command = network.command(&[&program, "server", "--quiet", "--address", ADDRESS]);
        command.arg(dir.path().join("data")).stdout(Stdio::null()).stderr(Stdio::null()).env("HOME", dir.path());
        command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
        command.envs([("MINIO_ROOT_USER", "tester"), ("MINIO_ROOT_PASSWORD", "test-secret")]);
        let bucket = Self { server: command.spawn().unwrap(), dir };
        let health = format!("http://{ADDRESS}/minio/health/cluster");
        wait_for("MinIO", SOON, || {
            network.run(&["curl", "-sf", "--noproxy", "*", &health]).status.success().then_some(())
        });
        Some(bucket)
    }

    /// Returns the URL, with the flags for the credentials and the recovery key.
    pub(crate) fn access(&self) -> String {
        format!("http://{ADDRESS}/backups --credentials {0}/aws --key-file {0}/key", self.dir.path().display())
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
