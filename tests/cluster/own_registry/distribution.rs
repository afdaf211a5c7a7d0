//! Tests the distribution API with `skopeo`, `curl` and Skep's own client.

use std::fs;

use serde_json::{Value, json};
use skep_image::Digest;

use super::{CREATE, blobs, expect_version, holders, import, skep};
use crate::docker_swarm::docker;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, can_run, wait_for};

/// A client of the registry of one manager.
struct RegistryUser<'a> {
    server: &'a Machine,
    token: String,
}

impl<'a> RegistryUser<'a> {
    fn new(server: &'a Machine, flags: &str) -> Self {
        Self { server, token: skep(server, &format!("token create -q {flags}")).ok().trim().to_owned() }
    }

    /// Sends `METHOD PATH [HEADER]`, checks the status, and returns the headers and the body.
    #[track_caller]
    fn ask(&self, request: &str, body: &str, status: u16) -> (String, String) {
        let words: Vec<&str> = request.splitn(3, ' ').chain(["accept: */*"]).collect();
        let (login, url) = (format!("me:{}", self.token), format!("https://localhost:2378/v2/{}", words[1]));
        let output = self.server.run(&[
            "curl",
            "-skim60",
            // With HTTP/2, curl fails if a refusal arrives before it has sent the body.
            "--http1.1",
            "-u",
            &login,
            "-X",
            words[0],
            "-H",
            words[2],
            "--data-raw",
            body,
            &url,
        ]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(text.split(' ').nth(1), Some(status.to_string().as_str()), "{request}: {text}");
        text.split_once("\r\n\r\n").map(|(head, body)| (head.to_owned(), body.to_owned())).expect("a response")
    }

    fn begin_upload(&self, repository: &str) -> String {
        let (head, _) = self.ask(&format!("POST {repository}/blobs/uploads/"), "", 202);
        head.lines().find_map(|line| line.strip_prefix("location: /v2/")).expect("a location").to_owned()
    }

    #[track_caller]
    fn skopeo_copy(&self, from: &str, to: &str) {
        let login = format!("me:{}", self.token);
        let flags = format!("--src-tls-verify=false --dest-tls-verify=false --src-creds {login} --dest-creds {login}");
        let output =
            self.server.run(&format!("skopeo copy -q --all {flags} {from} {to}").split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{output:?}");
    }
}

fn digest(content: &str) -> Digest {
    Digest::of(content.as_bytes())
}

/// Pushes an image with this version as `shop/web:VERSION`, and returns its manifest. No node keeps
/// the image in its image store.
fn push(user: &RegistryUser<'_>, version: &str) -> String {
    let archive = user.server.scratch("image.tar").display().to_string();
    import(user.server, "source", version);
    skep(user.server, &format!("save -o {archive} source")).ok();
    skep(user.server, "rmi source").ok();
    user.skopeo_copy(&format!("docker-archive:{archive}"), &format!("docker://localhost:2378/shop/web:{version}"));
    user.ask(&format!("GET shop/web/manifests/{version}"), "", 200).1
}

fn uploads_are_verified(user: &RegistryUser<'_>) {
    let (upload, right, wrong) = (user.begin_upload("shop"), digest("abcdef"), digest("other"));
    user.ask(&format!("PATCH {upload} content-range: 0-2"), "abc", 202);
    user.ask(&format!("PATCH {upload} content-range: 5-6"), "xy", 416);
    assert!(user.ask(&format!("GET {upload}"), "", 204).0.contains("range: 0-2"));
    user.ask(&format!("PUT {upload}?digest={right}"), "def", 201);
    assert_eq!(user.ask(&format!("GET shop/blobs/{right} range: bytes=2-3"), "", 206).1, "cd");
    user.ask(&format!("GET shop/blobs/{right} range: bytes=6-"), "", 416);
    user.ask(&format!("POST shop_db/blobs/uploads/?mount={right}&from=shop"), "", 201);

    let upload = user.begin_upload("shop");
    assert!(user.ask(&format!("PUT {upload}?digest={wrong}"), "abc", 400).1.contains("DIGEST_INVALID"));
    user.ask(&format!("GET {upload}"), "", 404);
    user.ask(&format!("GET shop/blobs/{wrong}"), "", 404);
    let manifest = |size: u64| json!({"schemaVersion": 2, "config": {"digest": right, "size": size}}).to_string();
    for (name, body) in
        [("1", "{".to_owned()), ("1", "{}".to_owned()), ("1", manifest(7)), (&wrong.to_string(), manifest(6))]
    {
        user.ask(&format!("PUT shop/manifests/{name}"), &body, 400);
    }
    user.ask("GET shop/tags/list", "", 404);
    user.ask("GET Shop/tags/list", "", 400);
}

fn damaged_blob_is_replaced(user: &RegistryUser<'_>, content: &str) {
    let path = user.server.data_dir().join("images/cluster").join(digest(content).hex());
    fs::write(&path, content.to_uppercase()).expect("damage the blob");
    let request = format!("GET shop/web/blobs/{}", digest(content));
    user.ask(&request, "", 200);
    wait_for("the removal of the damaged blob", SOON, || {
        fs::read_to_string(&path).ok().is_none_or(|it| it == content).then_some(())
    });
    assert_eq!(user.ask(&request, "", 200).1, content);
}

fn tokens_reach_only_their_repositories(server: &Machine, manifest: &str) {
    let blog = RegistryUser::new(server, "blog --role deployer --stack blog");
    let parsed: Value = serde_json::from_str(manifest).expect("a manifest");
    let layer = parsed["layers"][0]["digest"].as_str().expect("a layer");
    for request in ["GET shop/web/manifests/one", "DELETE shop/web/manifests/one", "POST blogs/blobs/uploads/"] {
        blog.ask(request, "", 403);
    }
    blog.ask(&format!("GET shop/web/blobs/{layer}"), "", 403);
    blog.ask(&format!("POST blog/blobs/uploads/?mount={layer}&from=shop/web"), "", 202);
    blog.ask(&format!("GET blog/blobs/{layer}"), "", 404);
    assert!(blog.ask("PUT blog/manifests/1", manifest, 400).1.contains("MANIFEST_BLOB_UNKNOWN"));
    assert_eq!(blog.ask("GET _catalog", "", 200).1, r#"{"repositories":[]}"#);
    let file = server.scratch("blog.yml").display().to_string();
    let id = parsed["config"]["digest"].as_str().expect("an id");
    for (image, resolve, reason) in [
        ("shop/web:one", "always", "repository shop/web"),
        ("shop/web:one", "never", "repository shop/web"),
        (&format!("blog@{}", digest(manifest)), "never", "repository shop/web"),
        (id, "never", "repository shop/web"),
        (&id[7..19], "never", "without `--stack`"),
    ] {
        fs::write(&file, format!("services: {{web: {{image: '{image}'}}}}")).expect("write the stack");
        let mut deploy =
            server.skep_command(&["stack", "deploy", "-d", "--resolve-image", resolve, "-c", &file, "blog"]);
        let refusal = CommandResult::of(deploy.env("SKEP_TOKEN", &blog.token).output().expect("run skep"));
        assert!(refusal.code != 0 && refusal.err.contains(reason), "{image}: {refusal:?}");
    }
    RegistryUser::new(server, "ops --role operator").ask("GET shop/web/manifests/one", "", 403);
    RegistryUser { server, token: "wrong".to_owned() }.ask("GET ", "", 401);
}

#[test]
fn pushed_image_is_served_by_every_manager_and_runs_on_every_node() {
    if !can_run() {
        return;
    }
    let swarm =
        Swarm::with(3, 0, |machine| machine.options.extend(["--api-addr", "127.0.0.1:2378"].map(str::to_owned)));
    let all: Vec<&Machine> = swarm.machines.iter().collect();
    let user = RegistryUser::new(all[1], "ci --role deployer --stack shop");
    uploads_are_verified(&user);
    let [one, two] = ["one", "two"].map(|version| push(&user, version));
    assert_eq!(holders(all[0], "shop/web").iter().map(|nodes| nodes.split(',').count()).collect::<Vec<_>>(), [2, 2]);
    tokens_reach_only_their_repositories(all[1], &one);

    damaged_blob_is_replaced(&user, &one);

    import(all[0], "shop/web", "stale");
    let entry = |manifest: &str, architecture: &str| {
        let (kind, platform) =
            (skep_image::oci::MANIFEST_TYPES[1], json!({"os": "linux", "architecture": architecture}));
        json!({"mediaType": kind, "digest": digest(manifest), "size": manifest.len(), "platform": platform})
    };
    let entries = [entry(&one, "s390x"), entry(&two, &skep_image::oci::Platform::of_this_machine().architecture)];
    let index =
        json!({"schemaVersion": 2, "mediaType": skep_image::oci::INDEX_TYPES[1], "manifests": entries}).to_string();
    user.ask("PUT shop/web/manifests/latest", &index, 201);
    let created = skep(all[0], &format!("{CREATE} web -l com.docker.stack.namespace=shop shop/web sleep 1000"));
    assert!(created.err.contains("node m1 has an older image"), "{}", created.err);
    expect_version(&all, "web", "two");

    let (head, page) = user.ask("GET shop/web/tags/list?n=1&last=latest", "", 200);
    assert!(page.contains(r#"["one"]"#) && head.contains("last=one>"), "{head} {page}");
    user.ask(&format!("DELETE shop/web/manifests/{}", digest(&index)), "", 409);
    user.skopeo_copy("docker://localhost:2378/shop/web", "docker://localhost:2378/shop/unused");
    user.ask(&format!("DELETE shop/unused/manifests/{}", digest(&index)), "", 202);
    user.ask(&format!("DELETE shop/web/manifests/{}", digest(&one)), "", 202);
    user.ask("DELETE shop/web/manifests/two", "", 202);
    assert!(user.ask("GET shop/web/tags/list", "", 200).1.contains(r#"["latest"]"#));
    for server in &all {
        let (reader, folder) = (RegistryUser { server, token: user.token.clone() }, server.scratch("copy"));
        reader.skopeo_copy("docker://localhost:2378/shop/web", &format!("dir:{}", folder.display()));
        assert_eq!(fs::read_to_string(folder.join("manifest.json")).unwrap(), index);
    }

    docker(all[2], &format!("login -u me -p {} localhost:2378", user.token)).ok();
    import(all[2], "localhost:2378/shop/web", "three");
    docker(all[2], "push localhost:2378/shop/web").ok();
    docker(all[0], "service update -d --image localhost:2378/shop/web web").ok();
    expect_version(&all, "web", "three");
    assert_eq!(docker(all[2], "search --format {{.Name}} localhost:2378/we").ok().trim(), "shop/web");
    for (flags, found) in [("--limit=1", "shop/web"), ("--filter=stars=1", "")] {
        let mut search = all[2].skep_command(&["search", flags, "--format", "{{.Name}}", "localhost:2378/we"]);
        let output = search.env("DOCKER_CONFIG", all[2].scratch("docker")).output().unwrap();
        assert!(output.status.success() && output.stdout.trim_ascii() == found.as_bytes(), "{output:?}");
    }
}

fn swarm_with_api(workers: usize) -> Swarm {
    Swarm::with(1, workers, |machine| machine.options.push("--api-addr=127.0.0.1:2378".to_owned()))
}

#[test]
fn referrers_are_listed_and_stay_with_their_subject() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_api(0);
    let user = RegistryUser::new(&swarm.machines[0], "ci --role deployer --stack shop");
    let subject = digest(&push(&user, "one"));
    let listed = |query: &str| {
        let index = user.ask(&format!("GET shop/web/referrers/{subject}{query}"), "", 200).1;
        serde_json::from_str::<Value>(&index).unwrap()["manifests"].take()
    };
    user.ask(&format!("POST shop/web/blobs/uploads/?digest={}", digest("{}")), "{}", 201);
    let config = json!({"mediaType": "example/signature", "digest": digest("{}"), "size": 2});
    let notes = json!({"by": "me"});
    let signature =
        json!({"schemaVersion": 2, "config": config, "subject": {"digest": subject}, "annotations": notes}).to_string();
    let (head, _) = user.ask(&format!("PUT shop/web/manifests/{}", digest(&signature)), &signature, 201);
    assert!(head.contains(&format!("oci-subject: {subject}")), "{head}");
    skep(user.server, "registry prune").ok();
    let expected = json!([{
        "mediaType": skep_image::oci::MANIFEST_TYPES[0],
        "digest": digest(&signature),
        "size": signature.len(),
        "artifactType": "example/signature",
        "annotations": notes,
    }]);
    assert_eq!(listed(""), expected);
    assert_eq!(listed("?artifactType=example%2Fsignature"), expected);
    assert_eq!(listed("?artifactType=other"), json!([]));
    skep(user.server, "registry rm shop/web:one").ok();
    assert_eq!(listed(""), json!([]));
}

#[test]
fn space_of_the_registry_is_shown_and_freed() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_api(1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    let user = RegistryUser::new(manager, "ci --role deployer --stack shop");
    let counts = |machine: &Machine| {
        let rows = machine.column(&["system", "df"], "{{.Type}} {{.TotalCount}} {{.Active}}");
        rows.iter().find_map(|row| row.strip_prefix("Registry ")).unwrap_or_default().to_owned()
    };
    push(&user, "one");
    push(&user, "two");
    user.ask(&format!("POST shop/web/blobs/uploads/?digest={}", digest("lost")), "lost", 201);
    skep(manager, "registry rm shop/web:two").ok();
    assert_eq!([manager, worker].map(counts), ["4 3", "3 3"], "the other image and the unfinished push stay");
    skep(manager, "registry prune").ok();
    skep(worker, "system prune -af").ok();
    assert_eq!([manager, worker].map(counts), ["3 3", "3 3"]);
    skep(worker, "swarm leave").ok();
    assert_eq!(counts(worker), "3 0");
    skep(worker, "system prune -f").ok();
    assert!(blobs(worker).is_empty());
}
