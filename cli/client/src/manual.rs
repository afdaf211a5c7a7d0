//! The hidden command `__manual`: writes the manual pages for `deploy/package`.

use std::io;
use std::path::Path;

use anyhow::Context;
use clap::Command;
use clap_mangen::Man;

use crate::exit::Exit;

/// Writes a manual page for each visible command into an existing folder.
///
/// # Errors
/// If a page cannot be written.
pub(crate) fn run(dir: &Path) -> anyhow::Result<Exit> {
    let mut skep = crate::definitions();
    skep.build();
    write_pages(&skep, dir).with_context(|| format!("write the manual pages to {}", dir.display()))?;
    Ok(Exit::Done)
}

fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let source = concat!("Skep ", env!("CARGO_PKG_VERSION"));
    Man::new(command.clone()).source(source).manual("Skep Manual").generate_to(dir)?;
    command.get_subcommands().filter(|below| !below.is_hide_set()).try_for_each(|below| write_pages(below, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visible_commands_get_a_page_and_hidden_ones_do_not() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path()).unwrap();
        let page = std::fs::read_to_string(dir.path().join("skep-service-create.1")).unwrap();
        assert!(page.contains(r"\-\-replicas"), "{page}");
        assert!(!dir.path().join("skep-__manual.1").exists());
    }
}
