//! Repositories that were written for a checkout, and the mistakes of their teams.

use std::fs;

use super::git::URL;
use super::{assert_has, compose, listed, prepare, skep, starts};
use crate::support::{can_run, wait_for_value};

#[test]
fn stored_variables_outlast_incomplete_and_wrong_commands() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let (manager, variables) = (&swarm.machines[0], swarm.machines[0].scratch("prod.env"));
    fs::write(&variables, "PASSWORD=real\n").unwrap();
    repository.write(".env", "PASSWORD=dev\n");
    repository.write("compose.yaml", &compose("env_file: .env\n    image: acme/web:${SKEP_COMMIT}"));
    repository.push("main");
    let (secret, file) = (repository.secret(), format!("--env-file {}", variables.display()));
    skep(manager, &format!("stack follow shop {URL}#main {secret} {file}")).ok();
    for (rest, reason) in [
        (format!("{URL}#main {secret}"), "add --force"),
        (format!("{URL}#mian {secret} {file}"), "does not have this branch"),
        (format!("--secret id=GIT_AUTH_TOKEN,src={}", variables.display()), "has refused the token"),
        ("-c missing.yaml".to_owned(), "has no file"),
    ] {
        assert_has(&skep(manager, &format!("stack follow shop {rest}")).refused(1), reason);
    }
    skep(manager, "stack follow shop --allow domain=shop.test").ok();
    assert_eq!(manager.skep(&["exec", "shop_web.1", "sh", "-c", "echo $PASSWORD"]).ok(), "real\n");
}

#[test]
fn correction_replaces_an_endless_build() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    repository.write("Dockerfile", "FROM box\nRUN echo stuck-$((6 * 7)); sleep 1d\n");
    repository.push("main");
    skep(manager, &format!("stack follow -d shop {URL}#main {}", repository.secret())).ok();
    wait_for_value("the output", true, || skep(manager, "stack follow shop --logs").out.contains("stuck-42"));
    repository.write("Dockerfile", "FROM box\nCOPY version /\nWORKDIR /data\n");
    let correction = repository.push("main");
    skep(manager, "stack follow --timeout 2m shop").ok();
    assert_eq!(listed(manager, "shop"), format!("{correction} deployed"));
}

#[test]
fn commit_is_deployed_with_all_its_files_or_not_at_all() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    // The submodule is an earlier commit of the same repository, under its address for SSH.
    repository.push("library");
    let library = repository.git("rev-parse HEAD");
    fs::create_dir(repository.path("lib")).unwrap();
    repository.git(&format!("update-index --add --cacheinfo 160000,{library},lib"));
    repository.write(".gitmodules", "[submodule \"lib\"]\npath = lib\nurl = git@10.99.0.1:cgi-bin/git/shop.git\n");
    repository.write("Dockerfile", "FROM box\nCOPY lib/version /\nWORKDIR /data\n");
    repository.push("main");
    skep(manager, &format!("stack follow shop {URL}#main {}", repository.secret())).ok();
    assert_eq!(starts(manager, "shop"), "1");

    let modules = fs::read_to_string(repository.path(".gitmodules")).unwrap();
    repository.write(".gitmodules", &modules.replace("git@10.99.0.1:cgi-bin/git/shop.git", "../hidden.git"));
    repository.push("main");
    assert_has(&skep(manager, "stack follow shop").refused(1), "with a token that can read both repositories");

    repository.write(".gitmodules", &modules);
    repository.write(".gitattributes", "*.png filter=lfs\n");
    let pointer = format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 48211\n", 1);
    repository.write("logo.png", &pointer);
    repository.push("main");
    assert_has(&skep(manager, "stack follow shop").refused(1), "logo.png is in Git LFS");
}
