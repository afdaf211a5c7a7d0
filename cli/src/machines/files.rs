//! Reads the binaries and packages that a command can install, and chooses one for a machine.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use ring::digest::{SHA256, digest};

use super::login::MachineFacts;

/// Each architecture with the kernel's name, Debian's name, and its number in an ELF header.
const ARCHITECTURES: [(&str, &str, u8); 2] = [("x86_64", "amd64", 62), ("aarch64", "arm64", 183)];

/// The flags that choose the program.
#[derive(Args, Clone, Debug)]
pub(super) struct ProgramFlags {
    /// Install this binary instead of the running one; repeat it for each architecture
    #[arg(long, value_name = "FILE")]
    binary: Vec<PathBuf>,
    /// Install this .deb or .rpm instead of the running binary; repeat it for each architecture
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
}

impl ProgramFlags {
    /// Reads the given files, or else the running binary.
    pub(super) fn read(&self) -> anyhow::Result<Vec<ProgramFile>> {
        let read = |path: &Path, name: String| {
            let bytes = fs::read(path).with_context(|| format!("read {name}"))?;
            ProgramFile::new(name, bytes)
        };
        if self.binary.is_empty() && self.package.is_empty() {
            return Ok(vec![read(Path::new("/proc/self/exe"), "this binary".to_owned())?]);
        }
        self.package.iter().chain(&self.binary).map(|path| read(path, path.display().to_string())).collect()
    }
}

impl ProgramFile {
    fn new(name: String, bytes: Vec<u8>) -> anyhow::Result<Self> {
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
        let digits: Vec<String> = digest(&SHA256, &bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Self { name, kind, bytes, digest: digits.concat(), cpu: architecture.map(|found| found.0) })
    }
}

/// Returns the first file that fits a machine. Only a package may replace the files of a package.
pub(super) fn choose<'a>(files: &'a [ProgramFile], facts: &MachineFacts) -> anyhow::Result<&'a ProgramFile> {
    let cpu = facts.get("cpu");
    let owner = ProgramKind::of_owner(facts);
    let is_usable = |kind: ProgramKind| match owner {
        Some(owner) => kind == owner,
        None => kind == ProgramKind::Binary || facts.has(kind.word()),
    };
    let found = files.iter().find(|file| is_usable(file.kind) && file.cpu.is_none_or(|own| own == cpu));
    match (found, owner) {
        (Some(file), _) => Ok(file),
        (None, Some(owner)) => bail!(
            "replace Skep: it is installed as a package; add --package with a .{} for {cpu}, or use the package manager",
            owner.word()
        ),
        (None, None) => bail!(
            "find a program for the machine: it needs a binary or a package of its system for {cpu}; give one for \
             each architecture with --binary or --package"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_gets_a_file_for_its_architecture_and_its_package_manager() {
        let binary = |number: u8| [b"\x7fELF".as_slice(), &[0; 14], &[number]].concat();
        let files = [
            ("amd64/skep_1_arm64.deb", b"!<arch>\ndebian-binary".to_vec()),
            ("skep-1.x86_64.rpm", vec![0xed, 0xab, 0xee, 0xdb]),
            ("intel", binary(62)),
            ("arm", binary(183)),
        ]
        .map(|(name, bytes)| ProgramFile::new(name.to_owned(), bytes).unwrap());
        for (facts, wanted) in [
            ("cpu=x86_64\ndeb=yes", Some("intel")),
            ("cpu=aarch64", Some("arm")),
            ("cpu=aarch64\ndeb=yes", Some("amd64/skep_1_arm64.deb")),
            ("cpu=x86_64\nrpm=owner", Some("skep-1.x86_64.rpm")),
            ("cpu=x86_64\ndeb=owner\nrpm=yes", None),
            ("cpu=riscv64\ndeb=yes", None),
        ] {
            let found = choose(&files, &MachineFacts::parse(facts)).ok();
            assert_eq!(found.map(|file| file.name.as_str()), wanted, "{facts}");
        }
    }
}
