//! Tables of the rules of `COPY` and `ADD`. A list of files is a text such as `dir/ file link>target`.
//! A mode other than 755 or 644 follows after `=`, and an owner other than root after `@`.

use std::path::Path;
use std::sync::Arc;

use super::*;
use crate::dockerfile::Dockerfile;
use crate::error::Result;
use crate::pattern::PathFilter;
use crate::plan::{BaseConfigs, CopySource, PlanOptions, Planned, StepAction, plan};

const CONTEXT: &str =
    "a.c b.c d/ d/e/ d/e/f.c d/g d/l>g to>d/g up>../../a.c loop>loop r/ r/bin/ r/bin/x s/ s/usr t/ t/old/";
const BASE: &str = "bin>usr/bin gone>nowhere old usr/ usr/bin/ usr/bin/sh";

fn files(text: &str) -> FileList {
    let file = |word: &str| {
        let (path, node) = match (word.split_once('>'), word.strip_suffix('/')) {
            (Some((path, target)), _) => (path, FileNode::new(FileKind::Symlink(target.into()), 0o644)),
            (_, Some(path)) => (path, FileNode::directory()),
            _ => (word, FileNode::new(FileKind::Regular(FileContent::whole(Path::new(""), 0)), 0o644)),
        };
        (path.into(), Arc::new(node))
    };
    text.split(' ').map(file).collect()
}

fn tree(text: &str) -> FileTree {
    FileTree::Listed(files(text).into_iter().collect())
}

fn shown(changes: Changes<'_>) -> String {
    let mut words = Vec::new();
    for (path, node) in changes.finish() {
        let mut word = path.display().to_string();
        match &node.kind {
            FileKind::Directory => word.push('/'),
            FileKind::Symlink(target) => word += &format!(">{}", target.display()),
            _ => {}
        }
        if node.mode != if node.is_dir() { 0o755 } else { 0o644 } {
            word += &format!("={:o}", node.mode);
        }
        if node.owner != (0, 0) {
            word += &format!("@{}:{}", node.owner.0, node.owner.1);
        }
        words.push(word);
    }
    words.join(" ")
}

/// Returns the layer of `COPY` with these arguments.
fn copy(arguments: &str) -> Result<String> {
    let file = Dockerfile::parse(format!("FROM scratch\nCOPY {arguments}").as_bytes()).unwrap();
    let Ok(Planned::Ready(plan)) = plan(&file, &PlanOptions::default(), &BaseConfigs::new(), &Default::default())
    else {
        panic!("{arguments}")
    };
    let StepAction::Copy(step) = &plan.target().steps[0].action else { panic!("{arguments}") };
    let base = tree(BASE);
    let owner = step.owner.as_ref().map(|owner| find_owner(&base, owner).flatten()).transpose()?;
    let options = CopyOptions { destination: &step.destination, owner, mode: step.mode.as_ref(), unpacks: false };
    let mut changes = Changes::new(&base, owner);
    for source in &step.sources {
        let CopySource::Path { path, parents, .. } = source else { panic!("{arguments}") };
        for selection in select(&tree(CONTEXT), path, *parents, &PathFilter::new(&step.excludes).unwrap())? {
            selection.copy(&mut changes, &options)?;
        }
    }
    Ok(shown(changes))
}

fn check(table: &[(&str, &str)]) {
    for (arguments, layer) in table {
        assert_eq!(copy(arguments).unwrap(), *layer, "COPY {arguments}");
    }
}

#[test]
fn sources_select_their_files() {
    check(&[
        ("d /", "e/ e/f.c g l>g"),
        ("*.c d/g /", "a.c b.c g"),
        ("d/*/?.c /", "f.c"),
        ("*.none /", ""),
        ("to up /", "to up"),
        ("../a.c /", "a.c"),
        ("--exclude=**/*.c d /", "e/ g l>g"),
        ("--exclude=a* *.c /", "b.c"),
        ("--parents d/e/f.c /", "d/ d/e/ d/e/f.c"),
        ("--parents d/./e /", "e/ e/f.c"),
        ("--parents **/f.c /", "d/ d/e/ d/e/f.c"),
    ]);
}

#[test]
fn destination_is_a_name_or_a_folder_behind_its_links() {
    check(&[
        ("a.c /n/m", "n/ n/m"),
        ("a.c /n/", "n/ n/a.c"),
        ("a.c /usr", "usr/ usr/a.c"),
        ("a.c /old", "old"),
        ("a.c /bin", "usr/ usr/bin/ usr/bin/a.c"),
        ("a.c /gone", "nowhere"),
        ("a.c /../n", "n"),
        ("d/e /n", "n/ n/f.c"),
        ("r /", "usr/ usr/bin/ usr/bin/x"),
    ]);
}

#[test]
fn new_folders_get_the_owner_and_only_a_numeric_mode() {
    check(&[
        ("--chown=7 a.c /usr/n/", "usr/ usr/n/@7:7 usr/n/a.c@7:7"),
        ("--chown=root:8 a.c /", "a.c@0:8"),
        ("--chmod=770 a.c /usr/n/", "usr/ usr/n/=750 usr/n/a.c=770"),
        ("--chmod=a=r a.c /n/m/f", "n/ n/m/ n/m/f=444"),
        ("--chmod=u=rw,go=r a.c /n/", "n/ n/a.c"),
        ("--chmod=u=rwX,go= d /", "e/=700 e/f.c=600 g=600 l>g"),
    ]);
}

#[test]
fn impossible_copies_are_refused() {
    for (arguments, reason) in [
        ("none /", "not found in the build context"),
        ("loop /", "too many symbolic links"),
        ("s /", "a file cannot replace a directory"),
        ("t /", "it is a file"),
        ("a.c /old/", "it is a file"),
        ("a.c /.wh.old", "marks a deleted file"),
        ("--chown=web a.c /", "create it in an earlier step"),
    ] {
        let error = copy(arguments).unwrap_err().message;
        assert!(error.contains(reason), "COPY {arguments}: {error}");
    }
}

#[test]
fn members_of_an_archive_change_the_type_of_a_path() {
    for (members, layer) in [
        ("usr/bin>../run", "usr/ usr/bin>../run"),
        ("usr/bin/x usr", "usr"),
        ("old/ old/x gone/", "gone/ old/ old/x"),
        ("bin/ bin/x", "usr/ usr/bin/ usr/bin/x"),
        ("usr usr/ usr/bin/sh/x", "usr/ usr/.wh..wh..opq=0 usr/bin/ usr/bin/sh/ usr/bin/sh/x"),
    ] {
        let base = tree(BASE);
        let mut changes = Changes::new(&base, None);
        let archive = Selection { path: "a.tar".into(), node: Arc::new(FileNode::directory()), below: files(members) };
        archive.copy(&mut changes, &CopyOptions { destination: "/", owner: None, mode: None, unpacks: true }).unwrap();
        assert_eq!(shown(changes), layer, "{members}");
    }
}
