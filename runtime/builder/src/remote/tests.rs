//! Downloads and checkouts from a small web server.

use std::error::Error;
use std::fs;
use std::path::Path;

use skep_image::Digest;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

/// Serves a folder to the login `u:p@ss`, and returns a URL with this login. `/to/URL` redirects.
async fn serve(root: &Path) -> String {
    let (listener, root) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), root.to_owned());
    let url = format!("http://u:p%40ss@{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut request) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut request).await.is_ok_and(|count| count > 2) {}
            let path = request.split([' ', '?']).nth(1).unwrap_or("/");
            let file = fs::read(root.join(&path[1..]));
            let status = match path.strip_prefix("/to/") {
                _ if !request.contains("Basic dTpwQHNz") => "403 Forbidden",
                Some(target) => &format!("302 Found\r\nLocation: {target}"),
                None if path == "/cut" => "200 OK\r\nContent-Length: 9",
                None if path.ends_with(".js") => "200 OK\r\nContent-Encoding: gzip",
                None if file.is_ok() => "200 OK\r\nLast-Modified: Thu, 01 Jan 1970 00:01:00 GMT",
                None => "404 Not Found",
            };
            let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n");
            _ = stream.write_all(&[head.into_bytes(), file.unwrap_or_default()].concat()).await;
        }
    });
    url
}

fn assert_reason(error: &RemoteError, part: &str) {
    let text = format!("{error}: {}", error.source().unwrap());
    assert!(text.contains(part) && !text.contains("u:p"), "{text}");
}

#[tokio::test]
async fn download_is_complete_or_fails() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("a"), "text").unwrap();
    let (url, to) = (serve(dir.path()).await, dir.path().join("copy"));
    let modified_s = download(&format!("{url}/to//a"), Default::default(), Some(&Digest::of(b"text").to_string()), &to)
        .await
        .unwrap();
    assert_eq!((modified_s, fs::read(&to).unwrap()), (Some(60), b"text".to_vec()));

    let elsewhere = format!("to/{}/a", address::take_login(&serve(dir.path()).await).0);
    let empty = Digest::of(b"").to_string();
    for (path, reason) in [("a", "checksum"), ("b", "404"), ("cut", "body"), ("to/", "redirects"), (&elsewhere, "403")]
    {
        assert_reason(
            &download(&format!("{url}/{path}"), Default::default(), Some(&empty), &to).await.unwrap_err(),
            reason,
        );
    }
}

#[tokio::test]
async fn checkout_has_the_files_of_the_named_commit() {
    let dir = tempfile::tempdir().unwrap();
    let script = "g() { git -c user.name=test -c user.email=test@example.com -c protocol.file.allow=always \"$@\"; }
        save() { g add .; g commit -qm change; g update-server-info; }
        g init -q lib; cd lib; printf lib >file; save; cd ..
        g init -q app; cd app; mkdir d; printf old >d/file; ln -s .. out; save; g tag -am v1 v1; g rev-parse --short HEAD
        printf new >d/file; g submodule -q add ../lib; g config -f .gitmodules submodule.lib.url ../../lib/.git; save";
    let mut shell = std::process::Command::new("sh");
    let output = shell.args(["-ec", script]).env("HOME", dir.path()).current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let (url, first) = (serve(dir.path()).await, String::from_utf8(output.stdout).unwrap());
    for (suffix, expected) in [
        ("#:d", Ok("new")),
        ("#v1:d", Ok("old")),
        ("?subdir=lib", Ok("lib")),
        (&format!("#{}:d", first.trim()), Ok("old")),
        (&format!("?checksum={}", first.trim()), Err("the checksum is")),
        (&format!("?checksum={}&fetch-by-commit&subdir=d", first.trim()), Ok("old")),
        ("?fetch-by-commit", Err("needs checksum")),
        ("#v2", Err("v2")),
        ("#v1:out", Err("no folder")),
    ] {
        let source = GitSource::parse(&format!("{url}/app/.git{suffix}")).unwrap().unwrap();
        let work = tempfile::tempdir().unwrap();
        match (checkout(&source, work.path(), &GitAccess::default()).await, expected) {
            (Ok(files), Ok(text)) => {
                assert_eq!(fs::read_to_string(files.root.join("file")).unwrap(), text);
                assert!(!work.path().join(".git").exists() && !files.root.join(".git").exists());
            }
            (Err(error), Err(reason)) => assert_reason(&error, reason),
            (other, _) => panic!("{suffix}: {other:?}"),
        }
    }
}

#[test]
fn only_network_addresses_are_repositories() {
    for text in ["a.git", "file:///a.git", "ext::a.git", "-o@h:a", "https://h.test/a", "logo@2x.png"] {
        assert!(GitSource::parse(text).unwrap().is_none(), "{text}");
    }
    for text in ["git://h.test/a#--option", "git@h.test:a?depth=1", "ssh://h.test/a?tag=a#b"] {
        assert!(GitSource::parse(text).is_err(), "{text}");
    }
}

#[tokio::test]
async fn download_undoes_only_the_compression_of_the_transport() {
    let dir = tempfile::tempdir().unwrap();
    let script = "seq 50000 >a; gzip -k a; cp a.gz a.js; head -c -9 a.gz >cut.js";
    assert!(std::process::Command::new("sh").args(["-ec", script]).current_dir(&dir).status().unwrap().success());
    let url = serve(dir.path()).await;
    for (name, original) in [("a.js", Some("a")), ("a.gz", Some("a.gz")), ("cut.js", None)] {
        let file = download(&format!("{url}/{name}"), Default::default(), None, &dir.path().join("copy")).await;
        let expected = original.map(|name| Digest::of(&fs::read(dir.path().join(name)).unwrap()));
        assert_eq!(file.ok().map(|_| Digest::of(&fs::read(dir.path().join("copy")).unwrap())), expected, "{name}");
    }
}

#[test]
fn secrets_for_one_server_come_first() {
    let shown =
        |secrets: Vec<LoginSecret>| Vec::from_iter(secrets.iter().map(|it| format!("{} {}", it.id, (it.header)("t"))));
    let git = GitSource::parse("https://u:p@h.test:8/a.git#b").unwrap().unwrap();
    assert_eq!(
        shown(git.secrets()),
        [
            "GIT_AUTH_HEADER.h.test:8 t",
            "GIT_AUTH_TOKEN.h.test:8 Basic eC1hY2Nlc3MtdG9rZW46dA==",
            "GIT_AUTH_HEADER t",
            "GIT_AUTH_TOKEN Basic eC1hY2Nlc3MtdG9rZW46dA=="
        ]
    );
    for (url, host) in
        [("http://a.test@h.test:8/a", "h.test"), ("http://h.test?a", "h.test"), ("http://[::1]:8/", "::1")]
    {
        assert_eq!(
            shown(web_secrets(url)),
            [format!("HTTP_AUTH_TOKEN_{host} Bearer t"), format!("HTTP_AUTH_HEADER_{host} t")]
        );
    }
}
