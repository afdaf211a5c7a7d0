//! Manages the files in `DATA/certificates/`. `node.pem` contains both the key and its certificate,
//! so that the two always match. `root.pem` contains the trusted root certificates. The key of a
//! manager is encrypted with the vault's key while autolock is on. The key of a worker is never
//! encrypted.

use std::io;
use std::path::{Path, PathBuf};

use skep_common::disk::file_error;
use skep_common::disk::if_exists;
use skep_proto::disk::{create_private_dir, replace};
use skep_proto::model::NodeRole;

use super::certificate::Identity;
use super::error::IdentityError;
use super::tls::check_trust;
use crate::disk::{read_bounded, replace_and_wipe};
use crate::vault::Vault;
use crate::vault::disk::{VaultGuard, list_key};

/// The last line of the private key in the file.
const KEY_END: &str = "-----END PRIVATE KEY-----\n";

/// The lines before and after an encrypted key.
const SEALED: (&str, &str) = ("-----BEGIN SKEP SEALED KEY-----\n", "\n-----END SKEP SEALED KEY-----\n");

/// Marks an encrypted key that was once stored without encryption. Such a key must be replaced,
/// because unencrypted copies may still exist. The marker is a line in the key file, so that it
/// survives a daemon restart.
const EXPOSED: &str = "Lay-In-Clear: yes\n";

/// Context string for encrypting the TLS key. Decryption must use the same string.
const PURPOSE: &str = "skep tls key";

/// The key as it is stored in the file.
enum KeyOnDisk<'a> {
    Clear(&'a str),
    Sealed { bytes: Vec<u8>, exposed: bool },
}

/// The format in which a key is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyForm {
    Clear,
    Sealed { exposed: bool },
}

fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join("certificates")
}

fn node_path(vault: &Vault) -> PathBuf {
    dir(vault.data_dir()).join("node.pem")
}

/// Stores the identity. When this function returns, the identity is on disk. The root certificates
/// are written first, because the key pair cannot be used without them.
///
/// # Errors
/// If the disk is full or broken.
pub fn store(vault: &Vault, identity: &Identity) -> Result<(), IdentityError> {
    let dir = dir(vault.data_dir());
    create_private_dir(&dir).map_err(file_error::<IdentityError>("write", &dir))?;
    write(&dir.join("root.pem"), &identity.root, 0o644)?;
    let (guard, path) = (vault.lock(), node_path(vault));
    let form = if guard.seals() && identity.role == NodeRole::Manager {
        KeyForm::Sealed { exposed: is_or_was_in_clear(&guard, &path, &identity.key) }
    } else {
        KeyForm::Clear
    };
    write_pair(&guard, form, &path, (&identity.key, &identity.certificate))?;
    drop(guard);
    // Encrypt the task list key only if the private key is encrypted. A worker never gets an unlock
    // key, so it must store both keys unencrypted.
    Ok(list_key::set_sealed(vault, form != KeyForm::Clear)?)
}

/// Returns whether this key is stored unencrypted now, or was in the past. Returns `false` if the
/// file cannot be read.
fn is_or_was_in_clear(guard: &VaultGuard<'_>, path: &Path, key: &str) -> bool {
    let Ok(Some(pair)) = read(path) else { return false };
    match parts(&pair) {
        Ok((KeyOnDisk::Clear(there), _)) => there == key,
        Ok((KeyOnDisk::Sealed { bytes, exposed: true }, _)) => {
            guard.open(PURPOSE, &bytes).is_some_and(|there| *there == key.as_bytes())
        }
        _ => false,
    }
}

/// Returns whether the key is encrypted now but was stored without encryption before. In this case,
/// copies of the unencrypted key may exist.
///
/// # Errors
/// If the file cannot be read or is damaged.
pub fn is_exposed(vault: &Vault) -> Result<bool, IdentityError> {
    let _guard = vault.lock();
    let Some(pair) = read(&node_path(vault))? else { return Ok(false) };
    Ok(matches!(parts(&pair)?.0, KeyOnDisk::Sealed { exposed: true, .. }))
}

/// Reads the identity. Returns `None` if this machine is not a node.
///
/// # Errors
/// If the files cannot be read or are damaged, or if the key is encrypted and the vault is locked.
pub fn load(vault: &Vault) -> Result<Option<Identity>, IdentityError> {
    let guard = vault.lock();
    let Some((pair, root)) = read_files(vault)? else { return Ok(None) };
    let damaged = |error| damaged(vault, error);
    let (lying, certificate) = parts(&pair).map_err(damaged)?;
    let key = match lying {
        KeyOnDisk::Clear(key) => key.to_owned(),
        KeyOnDisk::Sealed { bytes, .. } => {
            let opened = guard.open(PURPOSE, &bytes).ok_or(IdentityError::Sealed { path: node_path(vault) })?;
            String::from_utf8(opened.to_vec())
                .map_err(|_| IdentityError::Certificate { problem: "its key is not a text" })?
        }
    };
    Identity::new(certificate.to_owned(), key, root).map(Some).map_err(damaged)
}

/// Extends a certificate error with the path of the file and with advice for the operator.
fn damaged(vault: &Vault, error: IdentityError) -> IdentityError {
    match error {
        IdentityError::Certificate { problem } => IdentityError::Damaged { path: node_path(vault), problem },
        other => other,
    }
}

/// Reads only the public part of the identity, so no unlock key is necessary. The `key` field of
/// the result is empty. Returns `None` if this machine is not a node.
///
/// # Errors
/// If the files cannot be read or are damaged.
pub fn load_public(vault: &Vault) -> Result<Option<Identity>, IdentityError> {
    let Some((pair, root)) = read_files(vault)? else { return Ok(None) };
    let damaged = |error| damaged(vault, error);
    let (_, certificate) = parts(&pair).map_err(damaged)?;
    Identity::new(certificate.to_owned(), String::new(), root).map(Some).map_err(damaged)
}

/// Returns whether the key is encrypted.
///
/// # Errors
/// If the file cannot be read or is damaged.
pub fn is_sealed(vault: &Vault) -> Result<bool, IdentityError> {
    let Some(pair) = read(&node_path(vault))? else { return Ok(false) };
    Ok(matches!(parts(&pair)?, (KeyOnDisk::Sealed { .. }, _)))
}

/// Encrypts the key in the file, or decrypts it if `sealed` is `false`. If the file contained the
/// unencrypted key, the old content is overwritten.
///
/// # Errors
/// If the disk is full or broken, or if the vault is locked.
pub fn set_sealed(vault: &Vault, sealed: bool) -> Result<(), IdentityError> {
    let guard = vault.lock();
    let path = node_path(vault);
    let Some(pair) = read(&path)? else { return Ok(()) };
    match parts(&pair)? {
        (KeyOnDisk::Clear(key), certificate) if sealed => {
            write_pair(&guard, KeyForm::Sealed { exposed: true }, &path, (key, certificate))
        }
        (KeyOnDisk::Sealed { bytes, .. }, certificate) if !sealed => {
            let key = guard.open(PURPOSE, &bytes).ok_or(IdentityError::Sealed { path: path.clone() })?;
            let key = std::str::from_utf8(&key)
                .map_err(|_| IdentityError::Certificate { problem: "its key is not a text" })?;
            write_pair(&guard, KeyForm::Clear, &path, (key, certificate))
        }
        _ => Ok(()),
    }
}

/// Removes the identity after the node has left the cluster. The key is removed first.
///
/// # Errors
/// If the files cannot be removed.
pub fn remove(data_dir: &Path) -> Result<(), IdentityError> {
    let dir = dir(data_dir);
    ["node.pem", "root.pem"].into_iter().map(|name| dir.join(name)).try_for_each(|path| unlink(&path))?;
    // The directory stays if it contains other files.
    let _ = std::fs::remove_dir(&dir);
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "driver: owns the certificates' files")]
fn unlink(path: &Path) -> Result<(), IdentityError> {
    if_exists(std::fs::remove_file(path)).map(drop).map_err(file_error("write", path))
}

/// Reads the file with the key pair and the file with the root certificates.
fn read_files(vault: &Vault) -> Result<Option<(String, String)>, IdentityError> {
    let Some(pair) = read(&node_path(vault))? else { return Ok(None) };
    let path = dir(vault.data_dir()).join("root.pem");
    let Some(root) = read(&path)? else { return Ok(None) };
    check_trust(&root).map_err(|_| IdentityError::Damaged { path, problem: "it contains no root certificate" })?;
    Ok(Some((pair, root)))
}

/// Splits the content of `node.pem` into the key and the certificate.
fn parts(pair: &str) -> Result<(KeyOnDisk<'_>, &str), IdentityError> {
    if let Some((sealed, certificate)) = pair.strip_prefix(SEALED.0).and_then(|rest| rest.split_once(SEALED.1)) {
        let (sealed, exposed) = sealed.strip_prefix(EXPOSED).map_or((sealed, false), |sealed| (sealed, true));
        let bytes = hex::decode(sealed.replace('\n', ""))
            .ok()
            .ok_or(IdentityError::Certificate { problem: "its sealed key is damaged" })?;
        return Ok((KeyOnDisk::Sealed { bytes, exposed }, certificate));
    }
    let end = pair.find(KEY_END).map(|at| at + KEY_END.len());
    let (key, certificate) =
        end.map(|end| pair.split_at(end)).ok_or(IdentityError::Certificate { problem: "it has no key" })?;
    Ok((KeyOnDisk::Clear(key), certificate))
}

fn write_pair(
    guard: &VaultGuard<'_>,
    form: KeyForm,
    path: &Path,
    (key, certificate): (&str, &str),
) -> Result<(), IdentityError> {
    let failed = file_error::<IdentityError>("write", path);
    let KeyForm::Sealed { exposed } = form else {
        return replace(path, format!("{key}{certificate}").as_bytes(), 0o600).map_err(failed);
    };
    let bytes = guard.seal(PURPOSE, key.as_bytes()).ok_or(IdentityError::Sealed { path: path.to_owned() })?;
    let mark = if exposed { EXPOSED } else { "" };
    let text = format!("{}{mark}{}{}{certificate}", SEALED.0, lines(&hex::encode(&bytes)), SEALED.1);
    replace_and_wipe(path, text.as_bytes(), 0o600).map_err(failed)
}

/// Splits a text into lines of 64 characters, as usual in PEM files.
fn lines(text: &str) -> String {
    let lines: Vec<&str> =
        text.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).unwrap_or_default()).collect();
    lines.join("\n")
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), IdentityError> {
    replace(path, text.as_bytes(), mode).map_err(file_error::<IdentityError>("write", path))
}

fn read(path: &Path) -> Result<Option<String>, IdentityError> {
    let text = read_bounded(path).and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other));
    if_exists(text).map_err(file_error("read", path))
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Autolock, ClusterId, NodeId, UnlockKey};

    use super::*;

    fn identity(key: &str, certificate: &str) -> Identity {
        Identity {
            node: NodeId::new(1),
            cluster: ClusterId::new(2),
            role: NodeRole::Manager,
            certificate: format!("-----BEGIN CERTIFICATE-----\n{certificate}\n-----END CERTIFICATE-----\n"),
            key: format!("-----BEGIN PRIVATE KEY-----\n{key}\n{KEY_END}"),
            root: "-----BEGIN CERTIFICATE-----\nroot\n-----END CERTIFICATE-----\n".to_owned(),
        }
    }

    #[test]
    fn key_is_marked_as_exposed_if_it_was_ever_stored_unencrypted() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::at(dir.path());
        store(&vault, &identity("one", "a")).unwrap();
        assert!(!is_exposed(&vault).unwrap(), "the clear text is intended");
        vault.apply_lock(&Autolock::default().with_key(Some(UnlockKey::new([1; 32])))).unwrap();
        set_sealed(&vault, true).unwrap();
        assert!(is_exposed(&vault).unwrap() && is_sealed(&vault).unwrap());
        set_sealed(&vault, true).unwrap();
        // Store a new certificate for the same key, as happens when the trusted roots change.
        store(&vault, &identity("one", "b")).unwrap();
        assert!(is_exposed(&vault).unwrap());
        store(&vault, &identity("two", "c")).unwrap();
        assert!(!is_exposed(&vault).unwrap() && is_sealed(&vault).unwrap());
        set_sealed(&vault, false).unwrap();
        set_sealed(&vault, true).unwrap();
        assert!(is_exposed(&vault).unwrap(), "the key was in clear text again");
        let worker = Identity { role: NodeRole::Worker, ..identity("two", "d") };
        store(&vault, &worker).unwrap();
        assert!(!is_exposed(&vault).unwrap() && !is_sealed(&vault).unwrap());
    }

    #[test]
    fn error_for_a_damaged_identity_file_contains_advice() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::at(dir.path());
        let key = rcgen::KeyPair::generate().unwrap();
        let root = rcgen::CertificateParams::default().self_signed(&key).unwrap().pem();
        let whole = Identity { root, ..identity("key", "certificate") };
        for (file, left) in [("node.pem", "garbage"), ("node.pem", ""), ("root.pem", "garbage"), ("root.pem", "")] {
            store(&vault, &whole).unwrap();
            let path = dir.path().join("certificates").join(file);
            write(&path, left, 0o600).unwrap();
            for text in [load(&vault).unwrap_err().to_string(), load_public(&vault).unwrap_err().to_string()] {
                assert!(text.contains(file) && text.contains("`skep swarm leave --force`"), "{text}");
            }
        }
    }
}
