//! Reads the binaries and packages that a command can install, and chooses one for a machine.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{env, fs};

use anyhow::{Context, bail, ensure};
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use ring::digest::{SHA256, digest};

use super::login::MachineFacts;
use crate::host_commands::is_client_only;

/// Higher levels save a tenth of the bytes, but take several times as long.
const COMPRESSION: Compression = Compression::new(2);

/// Each architecture with the kernel's name, Debian's name, and its number in an ELF header.
const ARCHITECTURES: [(&str, &str, u8); 2] = [("x86_64", "amd64", 62), ("aarch64", "arm64", 183)];

/// The flags that choose the program.
#[derive(Args, Clone, Debug)]
pub(super) struct ProgramFlags {
    /// Install this binary instead of the one that comes with this program; repeat it for each architecture
    #[arg(long, value_name = "FILE")]
    binary: Vec<PathBuf>,
    /// Install this .deb or .rpm instead of a binary; repeat it for each architecture
    #[arg(long, value_name = "FILE")]
    package: Vec<PathBuf>,
}

/// The form in which Skep is installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgramKind {
    Binary,
    Deb,
    Rpm,
}

impl ProgramKind {
    /// Returns the name in `steps.sh`.
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Binary => "binary",
            Self::Deb => "deb",
            Self::Rpm => "rpm",
        }
    }

    /// Returns the kind of the package to which the running daemon belongs.
    pub(super) fn of_owner(facts: &MachineFacts) -> Option<Self> {
        [Self::Deb, Self::Rpm].into_iter().find(|kind| facts.get(kind.word()) == "owner")
    }
}

/// A binary or a package. It stays in memory, so that all machines get the same bytes.
pub(super) struct ProgramFile {
    pub name: String,
    pub kind: ProgramKind,
    pub bytes: Vec<u8>,
    /// SHA-256, in hexadecimal digits.
    pub digest: String,
    /// `None` if only the machine can find out whether the file fits.
    cpu: Option<&'static str>,
    compressed: OnceLock<Vec<u8>>,
}

/// The files that a command can install.
pub(super) struct Programs {
    pub files: Vec<ProgramFile>,
    /// The folder for the binaries that come with this program. `None` if the user has named the files.
    pub bundle: Option<PathBuf>,
}

impl ProgramFlags {
    /// Reads the given files. Without any, reads the running binary if it can run a node, and the
    /// binaries that come with it.
    pub(super) fn read(&self) -> anyhow::Result<Programs> {
        if !self.binary.is_empty() || !self.package.is_empty() {
            let given = self.package.iter().chain(&self.binary).map(|path| read(path, path.display().to_string()));
            return Ok(Programs { files: given.collect::<anyhow::Result<_>>()?, bundle: None });
        }
        let own = env::current_exe().and_then(fs::canonicalize).context("find this program")?;
        let bundle = own.ancestors().nth(2).unwrap_or(Path::new("/")).join("libexec/skep");
        let mut files = read_bundle(&bundle)?;
        if !is_client_only() {
            files.insert(0, read(&own, "this binary".to_owned())?);
        }
        Ok(Programs { files, bundle: Some(bundle) })
    }
}

fn read(path: &Path, name: String) -> anyhow::Result<ProgramFile> {
    let bytes = fs::read(path).with_context(|| format!("read {name}"))?;
    ProgramFile::new(name, bytes)
}

fn bundled_name(architecture: &str) -> String {
    format!("skep-linux-{architecture}")
}

/// Reads the binaries in `dir`, and compares them with the digests beside them.
fn read_bundle(dir: &Path) -> anyhow::Result<Vec<ProgramFile>> {
    let names = ARCHITECTURES.into_iter().map(|(_, debian, _)| bundled_name(debian));
    let mut files = Vec::new();
    for name in names.filter(|name| dir.join(name).exists()) {
        let (path, list) = (dir.join(&name), dir.join("SHA256SUMS"));
        let file = read(&path, name)?;
        let digests = fs::read_to_string(&list).with_context(|| format!("read {}", list.display()))?;
        ensure!(
            digests.lines().any(|line| line.starts_with(&file.digest) && line.ends_with(&file.name)),
            "use {}: its digest is not the one in SHA256SUMS; unpack the archive of Skep again",
            path.display()
        );
        files.push(file);
    }
    Ok(files)
}

impl ProgramFile {
    /// Recognizes the kind and the architecture of a file.
    pub(super) fn new(name: String, bytes: Vec<u8>) -> anyhow::Result<Self> {
        let kind = match bytes.as_slice() {
            [0x7f, b'E', b'L', b'F', ..] => ProgramKind::Binary,
            [0xed, 0xab, 0xee, 0xdb, ..] => ProgramKind::Rpm,
            other if other.starts_with(b"!<arch>\ndebian-binary") => ProgramKind::Deb,
            _ => bail!("use {name}: it is no binary, .deb or .rpm; unpack an archive first"),
        };
        let file_name = name.rsplit('/').next().unwrap_or_default();
        let architecture = ARCHITECTURES.into_iter().find(|&(cpu, debian, number)| match kind {
            ProgramKind::Binary => bytes.get(18) == Some(&number),
            _ => file_name.contains(cpu) || file_name.contains(debian),
        });
        let digest = hex::encode(digest(&SHA256, &bytes));
        Ok(Self { name, kind, bytes, digest, cpu: architecture.map(|found| found.0), compressed: OnceLock::new() })
    }

    /// Returns the bytes in gzip's format.
    pub(super) fn compressed(&self) -> &[u8] {
        self.compressed.get_or_init(|| {
            let mut encoder = GzEncoder::new(Vec::new(), COMPRESSION);
            encoder.write_all(&self.bytes).and_then(|()| encoder.finish()).expect("a vector takes all bytes")
        })
    }
}

impl Programs {
    /// Returns the first file that fits a machine. Only a package may replace the files of a package.
    pub(super) fn choose(&self, facts: &MachineFacts) -> anyhow::Result<&ProgramFile> {
        let cpu = facts.get("cpu");
        let owner = ProgramKind::of_owner(facts);
        let is_usable = |kind: ProgramKind| match owner {
            Some(owner) => kind == owner,
            None => kind == ProgramKind::Binary || facts.has(kind.word()),
        };
        let found = self.files.iter().find(|file| is_usable(file.kind) && file.cpu.is_none_or(|own| own == cpu));
        let architecture = ARCHITECTURES.into_iter().find(|known| known.0 == cpu);
        match (found, owner, self.bundle.as_ref().zip(architecture)) {
            (Some(file), ..) => Ok(file),
            (None, Some(owner), _) => bail!(
                "replace Skep: it is installed as a package; add --package with a .{} for {cpu}, or use the package manager",
                owner.word()
            ),
            (None, None, Some((dir, (_, debian, _)))) => bail!(
                "find a program for {cpu}: {} is missing; unpack the whole archive of Skep, or give a file with \
                 --binary or --package",
                dir.join(bundled_name(debian)).display()
            ),
            (None, None, None) => bail!(
                "find a program for the machine: it needs a binary or a package of its system for {cpu}; give one for \
                 each architecture with --binary or --package"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binary(number: u8) -> Vec<u8> {
        [b"\x7fELF".as_slice(), &[0; 14], &[number]].concat()
    }

    #[test]
    fn bundled_binary_must_have_the_digest_of_its_own_line() {
        let dir = tempfile::tempdir().unwrap();
        let digest = ProgramFile::new(String::new(), binary(183)).unwrap().digest;
        fs::write(dir.path().join("skep-linux-arm64"), binary(183)).unwrap();
        for (line, is_usable) in [
            (format!("{digest}  skep-linux-arm64"), true),
            (format!("{digest}  skep-linux-amd64"), false),
            (format!("{}  skep-linux-arm64", "0".repeat(64)), false),
        ] {
            fs::write(dir.path().join("SHA256SUMS"), &line).unwrap();
            assert_eq!(read_bundle(dir.path()).map(|files| files.len()).ok(), is_usable.then_some(1), "{line}");
        }
    }

    #[test]
    fn machine_gets_a_file_for_its_architecture_and_its_package_manager() {
        let files = [
            ("amd64/skep_1_arm64.deb", b"!<arch>\ndebian-binary".to_vec()),
            ("skep-1.x86_64.rpm", vec![0xed, 0xab, 0xee, 0xdb]),
            ("intel", binary(62)),
            ("arm", binary(183)),
        ]
        .map(|(name, bytes)| ProgramFile::new(name.to_owned(), bytes).unwrap());
        let programs = Programs { files: files.into(), bundle: None };
        for (facts, wanted) in [
            ("cpu=x86_64\ndeb=yes", Some("intel")),
            ("cpu=aarch64", Some("arm")),
            ("cpu=aarch64\ndeb=yes", Some("amd64/skep_1_arm64.deb")),
            ("cpu=x86_64\nrpm=owner", Some("skep-1.x86_64.rpm")),
            ("cpu=x86_64\ndeb=owner\nrpm=yes", None),
            ("cpu=riscv64\ndeb=yes", None),
        ] {
            let found = programs.choose(&MachineFacts::parse(facts)).ok();
            assert_eq!(found.map(|file| file.name.as_str()), wanted, "{facts}");
        }
    }
}
