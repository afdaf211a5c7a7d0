//! Makes certificates with `openssl`, as operators do.

use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

/// A directory with certificates (`NAME.cert`) and their keys (`NAME.key`). They last 30 days.
pub(in crate::registry) struct Certificates(TempDir);

impl Certificates {
    pub(in crate::registry) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(in crate::registry) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Makes a certificate that is marked as an authority. It signs itself, unless `more` has `-CA`.
    pub(in crate::registry) fn authority(&self, name: &str, curve: &str, more: &str) {
        self.run(&format!("req -x509 {} -out {name}.cert {more}", new_key(name, curve)));
    }

    /// Makes a certificate without names. OpenSSL before 3.2 writes it in version 1 of X.509.
    pub(in crate::registry) fn bare(&self, name: &str, curve: &str, issuer: &str) {
        self.run(&format!("req -new {} -out request", new_key(name, curve)));
        self.run(&format!(
            "x509 -req -in request -CA {issuer}.cert -CAkey {issuer}.key -set_serial 1 -out {name}.cert"
        ));
    }

    fn run(&self, line: &str) {
        let output = Command::new("openssl").args(line.split_whitespace()).current_dir(self.0.path()).output();
        let output = output.expect("run openssl");
        assert!(output.status.success(), "{line}: {output:?}");
    }
}

fn new_key(name: &str, curve: &str) -> String {
    let subject = name.replace('/', "-");
    format!("-newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -keyout {name}.key -subj /CN={subject}")
}
