//! Tests of folders that have no Compose file.

use super::*;

fn generated(files: &[(&str, &str)], http: Option<&str>) -> Result<Project, ComposeError> {
    load(&LoadOptions { files: Vec::new(), http: http.map(str::to_owned), ..options(files) }, &Files(files))
}

#[test]
fn port_comes_from_the_route_or_the_last_stage() {
    for (dockerfile, http, port) in [
        ("FROM a\nEXPOSE 53/udp 3000/tcp 9000", "a.test", 3000),
        ("FROM a\nEXPOSE 3000", "a.test:81,tls=off", 81),
        ("FROM a\nEXPOSE 3000", "${HOST:-a.test},allow=::1", 3000),
        ("FROM a AS dev\nEXPOSE 3000\nFROM nginx", "a.test", 80),
        ("FROM a AS base\nexpose 3000\nFROM --platform=x base", "a.test", 3000),
        ("FROM a\nENV A=1 PORT=4000\nEXPOSE ${PORT}", "a.test", 4000),
        ("FROM a\nARG PORT=3000\nENV PORT=$PORT\nEXPOSE $PORT", "a.test", 3000),
        ("FROM a\nEXPOSE ${PORT:-3000}/tcp", "a.test", 3000),
        ("FROM a\r\nENV A=1 \\\r\n  # note\r\n  PORT=\"3000\"\r\nEXPOSE $PORT", "a.test", 3000),
    ] {
        let files = [("Dockerfile", dockerfile)];
        let stack = generated(&files, Some(http)).unwrap().stack_with_builds(&Files(&files)).unwrap();
        assert_eq!(stack.service("web").routes[0].port, port, "{dockerfile} {http}");
        assert_eq!((&stack.container("web").env, stack.notices()), (&vec![format!("PORT={port}")], Vec::new()));
    }
}

#[test]
fn procfile_adds_workers_and_an_awaited_job() {
    let procfile = "# all\nweb: serve $PORT\r\n\nworker: work 'a: b'\nrelease: migrate";
    let files = [("Dockerfile", "FROM a"), ("Procfile", procfile), (".env", "KEY=1")];
    let project = generated(&files, Some("a.test")).unwrap();
    let all = project.stack(&Files(&files)).unwrap();
    assert_eq!(["web", "worker"].map(|key| all.container(key).args[2].as_str()), ["serve $PORT", "work 'a: b'"]);
    assert_eq!(all.container("worker").env, ["KEY=1"]);
    let awaited =
        all.spec.services.iter().flat_map(|it| &it.dependencies).map(|it| (it.service.as_str(), it.condition()));
    assert_eq!(Vec::from_iter(awaited), [("shop_release", pb::DependencyCondition::Completed); 2]);
    assert_eq!(stack(&project.to_yaml()).spec, all.spec);
    let printed = project.generated.unwrap();
    assert!(printed.contains("build: .") && printed.contains("path: .env") && !printed.contains("KEY"), "{printed}");
}

#[test]
fn incomplete_folder_says_what_to_add() {
    for (files, http, advice) in [
        (&[("Procfile", "web: a")][..], Some("a.test"), "add a Dockerfile"),
        (&[("Dockerfile", "FROM a")], None, "add --http HOST"),
        (&[("Dockerfile", "FROM a"), ("Procfile", "\nserve")], Some("a.test"), "Procfile:2: this line is no process"),
    ] {
        let error = generated(files, http).unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
    let remarks = generated(&[("compose.yaml", &web("user: a"))], Some("a.test")).unwrap().remarks;
    assert!(remarks.notices[0].message.contains("--http has no effect"));
}
