//! Tests of YAML, variables, merging, `extends`, `include` and profiles.

use proptest::prelude::*;

use super::*;

#[test]
fn all_forms_of_variable_interpolation_are_supported() {
    let cases = [
        ("$TAG.${TAG}", "2.2"),
        ("$$TAG $ $1 5$", "$TAG $ $1 5$"),
        ("${UNSET-a}${EMPTY-b}${TAG-c}", "a2"),
        ("${UNSET:-a}${EMPTY:-b}${TAG:-c}", "ab2"),
        ("${UNSET+a}${EMPTY+b}${TAG+c}", "bc"),
        ("${UNSET:+a}${EMPTY:+b}${TAG:+c}", "c"),
        ("${UNSET:-${OTHER:-x${TAG}}}y", "x2y"),
        ("${TAG:?no}${EMPTY?no}", "2"),
        ("${COMPOSE_PROJECT_NAME}", "shop"),
    ];
    for (text, wanted) in cases {
        let stack = stack(&web(&format!("user: '{text}'")));
        assert_eq!(stack.container("web").user, wanted, "{text}");
        assert!(stack.remarks.notices.is_empty() && stack.remarks.missing.is_empty(), "{text}");
    }
}

#[test]
fn missing_files_and_variables_do_not_stop_the_conversion() {
    let text = web(
        "user: ${WHO:?name a user}\nenv_file: [a.env, {path: b.env, required: false}]\nsecrets: [key]\nhostname: $H",
    );
    let stack = stack(&format!("{text}secrets:\n  key: {{file: key.txt}}\n"));
    let lines: Vec<usize> = stack.remarks.missing.iter().map(|remark| remark.place.line).collect();
    assert_eq!(lines, [4, 5, 9]);
    assert_eq!(stack.remarks.missing[0].message, "the variable WHO needs a value: name a user");
    assert_eq!(stack.notices(), ["compose.yaml:7: the variable H is not set, so it is empty"]);
}

#[test]
fn environment_of_a_service_overrides_its_env_files() {
    let lines =
        "\u{feff}# note\r\nexport A=1 # note\r\nB='$A #'\nC=\"$A\\n\\$A\"\nD=\"two\nlines\"\nE=file\nTAG\nUNSET\n";
    let text =
        web("env_file: [a.env, {path: raw.env, format: raw}]\nenvironment: [E=own, FROM_DOT, NOBODY]\nuser: $TAG");
    let files = [("compose.yaml", &*text), ("a.env", lines), ("raw.env", "R='$A'"), (".env", "FROM_DOT=x\nTAG=1")];
    let stack = try_stack(&files).unwrap();
    let wanted = ["A=1", "B=$A #", "C=1\n$A", "D=two\nlines", "E=own", "FROM_DOT=x", "R='$A'", "TAG=2"];
    assert_eq!(stack.container("web").env, wanted);
    assert_eq!(stack.container("web").user, "2");
}

#[test]
fn hook_can_inherit_a_variable_from_the_project_environment() {
    let hooks =
        "post_start: [{command: a, environment: [TAG, UNSET]}]\npre_stop: [{command: b, environment: {TAG: null}}]";
    let stack = stack(&web(hooks));
    assert_eq!(stack.container("web").post_start[0].env, ["TAG=2"]);
    assert_eq!(stack.container("web").pre_stop[0].env, ["TAG=2"]);
}

#[test]
fn yaml_merge_does_not_override_existing_keys() {
    let text = "x-a: &a {image: a, user: a}\nx-b: &b {image: b, user: b, hostname: b}\n\
                services:\n  web:\n    user: own\n    <<: [*a, *b]\n";
    let stack = stack(&format!("\u{feff}{}", text.replace('\n', "\r\n")));
    let container = stack.container("web");
    assert_eq!([&container.image, &container.user, &container.hostname], ["a", "own", "b"]);
}

#[test]
fn several_compose_files_are_merged_into_one_project() {
    let first = web(
        "command: [a, b]\nenvironment: [A=1, B=1]\ndns: 1.1.1.1\nvolumes: ['/a:/data', '/b:/b']\nports: ['80:80']\n\
         user: me\ncap_add: [CHOWN]",
    );
    let second =
        web("command: [c]\nenvironment: {B: 2, A: !reset null}\ndns: [8.8.8.8, 1.1.1.1]\nvolumes: ['/c:/data']\n\
         ports: [{target: 80, published: 80, mode: host}, '81:81']\nuser: !reset\ncap_add: !override [KILL]");
    let stack = try_stack(&[("compose.yaml", &first), ("compose.prod.yaml", &second)]).unwrap();
    let container = stack.container("web");
    assert_eq!(container.args, ["c"]);
    assert_eq!(container.env, ["B=2"]);
    assert_eq!(container.dns, ["1.1.1.1", "8.8.8.8"]);
    assert_eq!(container.mounts.iter().map(|mount| &mount.source).collect::<Vec<_>>(), ["/c", "/b"]);
    assert_eq!((container.user.as_str(), &container.cap_add[..]), ("", &["CAP_KILL".to_owned()][..]));
    let ports: Vec<_> = stack.service("web").ports.iter().map(|port| (port.target, port.mode())).collect();
    assert_eq!(ports, [(80, pb::PublishMode::Host), (81, pb::PublishMode::Ingress)]);
}

#[test]
fn later_file_overrides_a_secret_or_config_with_the_same_target() {
    let objects = "{a: {external: true}, b: {external: true}}";
    let first = web("secrets: [a]\nconfigs: [a]") + &format!("secrets: {objects}\nconfigs: {objects}\n");
    let second = web("secrets: [{source: b, target: /run/secrets/a}]\nconfigs: [{source: b, target: /a}]");
    let stack = try_stack(&[("compose.yaml", &first), ("compose.prod.yaml", &second)]).unwrap();
    let container = stack.container("web");
    assert_eq!(
        container.secrets.iter().chain(&container.configs).map(|file| &file.name).collect::<Vec<_>>(),
        ["b", "b"]
    );
}

#[test]
fn path_of_a_bind_volume_is_relative_to_the_compose_file() {
    let volumes = "volumes:\n  a: {driver_opts: {type: none, o: bind, device: ./data}}\n  \
                   b: {driver_opts: {type: tmpfs, o: size=1m, device: tmpfs}}\n";
    let stack = stack(&(web("volumes: ['a:/a', 'b:/b']") + volumes));
    let options = stack.container("web").mounts.iter().map(|mount| &mount.volume.as_ref().unwrap().driver_options);
    assert_eq!(options.map(|options| &options["device"]).collect::<Vec<_>>(), ["/app/data", "tmpfs"]);
}

#[test]
fn included_file_resolves_paths_from_its_own_folder() {
    let main =
        "include: [db/db.yaml]\nservices:\n  web:\n    extends: {file: lib/base.yaml, service: b}\n    user: me\n";
    let base = "services:\n  a: {image: a, user: a, volumes: ['./x:/x']}\n  b: {extends: a, hostname: b}\n";
    let db = "services:\n  db: {image: 'db:$V', volumes: ['../y:/y', '~/z:/z']}\n";
    let files = [("compose.yaml", main), ("lib/base.yaml", base), ("db/db.yaml", db), ("db/.env", "V=7")];
    let stack = try_stack(&files).unwrap();
    let (web, db) = (stack.container("web"), stack.container("db"));
    assert_eq!([&web.image, &web.user, &web.hostname, &web.mounts[0].source], ["a", "me", "b", "/app/lib/x"]);
    assert_eq!([&db.image, &db.mounts[0].source, &db.mounts[1].source], ["db:7", "/app/y", "/home/me/z"]);
    assert_eq!(stack.spec.services.len(), 2);
}

#[test]
fn file_that_is_included_twice_counts_once() {
    let (include, shared) = ("include: [shared.yaml]", web("post_start: [{command: a}]"));
    let files = [
        ("compose.yaml", "include: [a.yaml, b.yaml]"),
        ("a.yaml", include),
        ("b.yaml", include),
        ("shared.yaml", &shared),
    ];
    assert_eq!(try_stack(&files).unwrap().spec, stack(&shared).spec);
}

#[test]
fn included_services_and_secrets_use_their_own_variables_after_all_files_are_merged() {
    let included = web("env_file: old\nenvironment: [KEY]\nsecrets: [key]")
        + "  tool: {image: t, profiles: [debug], env_file: missing}\nsecrets: {key: {environment: KEY}}\n";
    let files = [
        ("compose.yaml", "include: [web/web.yaml]"),
        ("compose.prod.yaml", "services: {web: {env_file: new}}"),
        ("web/web.yaml", &included),
        ("web/.env", "KEY=inner"),
        ("web/old", "A=old"),
        ("new", "A=new"),
    ];
    let stack = try_stack(&files).unwrap();
    assert_eq!(stack.container("web").env, ["A=new", "KEY=inner"]);
    assert!(stack.remarks.missing.is_empty(), "{:?}", stack.remarks.missing);
}

#[test]
fn environment_of_a_service_is_visible_to_its_env_file_and_overrides_it() {
    let text = web("env_file: values\nenvironment: [OWN=1, UNSET]");
    let stack = try_stack(&[("compose.yaml", &text), ("values", "COPY=$OWN\nUNSET=x")]).unwrap();
    assert_eq!(stack.container("web").env, ["COPY=1", "OWN=1"]);
}

#[test]
fn later_file_changes_a_tmpfs_a_subnet_and_a_dependency_instead_of_repeating_them() {
    let file = |keys: &str, subnet: &str| {
        web(keys)
            + &format!(
                "  db: {{image: db}}\nnetworks: {{default: {{ipam: {{config: [{{subnet: 10.5.0.0/24, {subnet}}}]}}}}}}\n"
            )
    };
    let first = file("tmpfs: /x:size=1m\ndepends_on: {db: {required: false}}", "gateway: 10.5.0.9");
    let second = file("tmpfs: /x:size=2m\ndepends_on: [db]", "ip_range: 10.5.0.0/25");
    let merged = file("tmpfs: /x:size=2m\ndepends_on: [db]", "gateway: 10.5.0.9, ip_range: 10.5.0.0/25");
    assert_eq!(
        try_stack(&[("compose.yaml", &first), ("compose.prod.yaml", &second)]).unwrap().spec,
        stack(&merged).spec
    );
}

#[test]
fn later_file_replaces_the_subnet_of_a_network() {
    let file = |net: &str| web("") + &format!("networks: {{default: {{ipam: {{config: [{{subnet: {net}/24}}]}}}}}}\n");
    let (first, second) = (file("10.5.0.0"), file("10.6.0.0"));
    assert_eq!(
        try_stack(&[("compose.yaml", &first), ("compose.prod.yaml", &second)]).unwrap().spec,
        stack(&second).spec
    );
}

#[test]
fn variables_have_the_same_order_as_in_docker() {
    assert_eq!(stack(&web("environment: {DB: 1, DB2: 2}")).container("web").env, ["DB2=2", "DB=1"]);
}

#[test]
fn keys_of_a_network_of_the_node_are_not_silently_ignored() {
    let file =
        |keys: &str| web("networks: {own: {aliases: [a]}}") + &format!("networks: {{own: {{name: bridge, {keys}}}}}\n");
    assert_eq!(stack(&file("attachable: true")).notices().len(), 2);
    for keys in ["internal: true", "unknown: 1"] {
        assert!(try_stack(&[("compose.yaml", &file(keys))]).is_err(), "{keys}");
    }
}

#[test]
fn name_of_the_project_is_a_variable() {
    let names = |key: &str, variables: &str| {
        let text = format!("{key}\n{}", web("user: $COMPOSE_PROJECT_NAME"));
        let files = [("compose.yaml", &*text), (".env", variables)];
        let project = load(&LoadOptions { name: None, ..options(&files) }, &Files(&files)).unwrap();
        let user = project.document.get("services").unwrap().get("web").unwrap().text_of("user");
        format!("{} {user}", project.name)
    };
    assert_eq!(names("", ""), "app app");
    assert_eq!(names("name: My.Shop", ""), "myshop myshop");
    assert_eq!(names("name: v$TAG", ""), "v2 v2");
    assert_eq!(names("name: key", "COMPOSE_PROJECT_NAME=chosen"), "chosen chosen");
}

#[test]
fn service_is_skipped_unless_its_profile_is_active() {
    let text = web("depends_on: {tool: {required: false}}") + "  tool: {image: t, profiles: [debug]}\n";
    let files = [("compose.yaml", &*text)];
    let count = |profile: &str| {
        let options = LoadOptions { profiles: vec![profile.to_owned()], ..options(&files) };
        load(&options, &Files(&files)).unwrap().stack(&Files(&files)).unwrap().spec.services.len()
    };
    assert_eq!(["other", "debug", "*"].map(count), [1, 2, 2]);
    assert_eq!(stack(&text).notices(), ["compose.yaml:5: the service tool is left out; --profile debug adds it"]);
    let options = LoadOptions { profiles: ["debug", "debgu"].map(str::to_owned).into(), ..options(&files) };
    let notices = load(&options, &Files(&files)).unwrap().stack(&Files(&files)).unwrap().notices();
    assert_eq!(notices, ["compose.yaml: the profile debgu has no effect: no service has this profile"]);
}

#[test]
fn inactive_service_is_refused_only_for_an_unknown_key() {
    let read = |keys: &str| {
        let text = web("") + &format!("  tool: {{image: t, profiles: [debug], {keys}}}\n");
        try_stack(&[("compose.yaml", &text)]).map(|stack| stack.notices().len()).map_err(|error| error.to_string())
    };
    assert_eq!(read("provider: {type: x}"), Ok(1));
    assert_eq!(read("build: ., env_file: missing.env, depends_on: [web]"), Ok(1));
    let error = read("prots: [80]").unwrap_err();
    assert!(error.starts_with("read compose.yaml:4: \"tool\" has no key \"prots\"; write \"ports\""), "{error}");
}

#[test]
fn files_are_found_if_the_user_names_none() {
    let read = |files: &[(&str, &str)]| {
        let project = load(&LoadOptions { files: Vec::new(), ..options(files) }, &Files(files))?;
        project.stack(&Files(files)).map(|stack| (stack.container("web").user.clone(), stack.notices()))
    };
    let (base, other) = (web("user: base"), web("user: $WHO$WHERE"));
    let (user, notices) = read(&[("docker-compose.yml", &base), ("docker-compose.override.yml", &other)]).unwrap();
    assert_eq!(user, "base");
    assert!(notices.concat().starts_with("docker-compose.override.yml: the file is not read"), "{notices:?}");
    let variables = "COMPOSE_FILE=a/base.yaml:b.yaml\nWHO=me";
    let files = [(".env", variables), ("a/.env", "WHO=you\nWHERE=@a"), ("a/base.yaml", &base), ("b.yaml", &other)];
    assert_eq!(read(&files).unwrap(), ("me@a".to_owned(), Vec::new()));
    assert!(read(&[]).unwrap_err().message.contains("name a file with -c FILE"));
}

#[test]
fn project_survives_a_round_trip_through_yaml() {
    let text = web(
        "command: echo $$HOME \"a b\"\nports: ['127.0.0.1:80:80/udp']\nenvironment: {A: 'no', B: 007, C: '', D: \"a\\nb\"}\n\
         volumes: ['./x:/x:ro']\nsecrets: [{source: key, mode: 0440}]\nentrypoint: []",
    ) + "secrets:\n  key: {environment: TAG}\n";
    let printed = project(&[("compose.yaml", &text)]).unwrap().to_yaml();
    assert_eq!(stack(&printed).spec, stack(&text).spec, "{printed}");
    assert!(printed.contains("      A: \"no\"\n      B: \"7\"\n"), "{printed}");
}

#[test]
fn project_can_be_printed_without_replacing_variables() {
    let text = web("ports: ['${PORT:-80}:80']");
    let files = [("compose.yaml", &*text)];
    let options = LoadOptions { keeps_variables: true, ..options(&files) };
    assert!(load(&options, &Files(&files)).unwrap().to_yaml().contains("- ${PORT:-80}:80\n"));
}

#[test]
fn small_compose_file_cannot_exhaust_the_memory() {
    let levels = (1..12).map(|level| format!("x-{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9)));
    let aliases = format!("x-0: &a0 {}\n{}", "x".repeat(10_000), levels.collect::<String>());
    let chain = (1..100).map(|level| format!("x-{level}: &a{level} [*a{}]\n", level - 1));
    let chain = format!("x-0: &a0 x\n{}", chain.collect::<String>());
    let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(64));
    let nested = web(&format!("user: '{}{}'", "${A:-".repeat(1_000), "}".repeat(1_000)));
    let cases = [
        (&*aliases, "", "more than 64 MiB"),
        (&*chain, "", "more than 48 levels"),
        (&*"- ".repeat(1_000), "", "more than 48 levels"),
        ("services: {}", &*doubling, "more than 64 MiB"),
        (&*nested, "", "has no \"}\""),
    ];
    for (text, variables, wanted) in cases {
        let error = project(&[("compose.yaml", text), (".env", variables)]).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
    }
}

proptest! {
    #[test]
    fn arbitrary_values_cause_no_panic(
        key in "(ports|volumes|devices|tmpfs|command|extra_hosts|env_file|extends|depends_on|links|mem_limit|ulimits|gpus)",
        value in "[-a-c0-9:/.$ {}\\[\\],'\"=~&*!é\n]{0,24}",
    ) {
        for text in [web(&format!("{key}: {value}")), web(&format!("{key}:\n  - {value}"))] {
            drop(try_stack(&[("compose.yaml", &text)]));
            drop(try_stack(&[("compose.yaml", &text), (".env", &format!("a={value}"))]));
        }
    }
}

#[test]
fn empty_profile_is_active_unless_another_is_chosen() {
    let files = [("compose.yaml", "services: {web: {image: a}, db: {image: a, profiles: ['', local]}}")];
    let count = |profiles: &[&str]| {
        let options = LoadOptions { profiles: profiles.iter().map(|it| (*it).to_owned()).collect(), ..options(&files) };
        load(&options, &Files(&files)).unwrap().stack(&Files(&files)).unwrap().spec.services.len()
    };
    assert_eq!([count(&[]), count(&["local"]), count(&["other"])], [2, 2, 1]);
}

#[test]
fn later_file_retargets_a_port_and_repeated_env_file_keeps_its_place() {
    let (first, second) = (web("ports: ['80:80']\nenv_file: [a, b, a]"), "services: {web: {ports: ['80:8080']}}");
    let stack = try_stack(&[("compose.yaml", &first), ("compose.2.yaml", second), ("a", "V=a"), ("b", "V=b")]).unwrap();
    assert_eq!(Vec::from_iter(stack.service("web").ports.iter().map(|it| it.target)), [8080]);
    assert_eq!(stack.container("web").env, ["V=b"]);
}

#[test]
fn env_file_of_the_command_must_be_readable() {
    let files = [("compose.yaml", "services: {web: {image: a}}")];
    let error = load(&LoadOptions { env_files: vec!["prod.env".to_owned()], ..options(&files) }, &Files(&files));
    assert!(error.unwrap_err().to_string().contains("prod.env"));
}

#[test]
fn default_env_file_is_for_the_deploy_if_that_uses_all_its_values() {
    let env = "COMPOSE_PROFILES=\nHOST=db\nURL=pg://${HOST}\nKEY=1\n";
    for (keys, expected) in [
        ("env_file: .env", true),
        ("environment: ['A=${URL}', KEY]", true),
        ("environment: ['A=${URL}']", false),
        ("init: true", false),
    ] {
        let stack = try_stack(&[("compose.yaml", &web(keys)), (".env", env)]).unwrap();
        assert_eq!(stack.remarks.used_env_files().any(|path| path == "/app/.env"), expected, "{keys}");
    }
}

#[test]
fn top_level_job_becomes_a_scheduled_service() {
    let job = |triggers: &str| format!("jobs: {{report: {{image: a, volumes: ['/tmp:/x'], triggers: {triggers}}}}}");
    let stack = stack(&job("{schedule: [{cron: '0 3 * * *', timezone: Asia/Tokyo, missed_fires: skip}]}"));
    let schedule = stack.service("report").job.clone().unwrap().schedule.unwrap();
    assert_eq!((&*schedule.cron, &*schedule.timezone_rule, schedule.skip_missed), ("0 3 * * *", "JST-9", true));
    let files = [("compose.yaml", &*job("{schedule: ['@daily']}")), ("compose.2.yaml", "jobs: {report: {image: b}}")];
    assert_eq!(try_stack(&files).unwrap().container("report").image, "b");
    let refusal = try_stack(&[("compose.yaml", &job("{manual: true}"))]).unwrap_err().to_string();
    assert!(refusal.contains("skep service run"), "{refusal}");
}

#[test]
fn newer_keys_are_read_and_a_leading_colon_gets_its_cure() {
    let stack = stack(&web("umask: 0077\nnetworks: {default: {use_service_name_alias: false, aliases: [site]}}"));
    assert_eq!((&stack.task("web").networks[0].aliases[..], stack.notices().len()), (&["site".to_owned()][..], 1));
    let refusal = try_stack(&[("compose.yaml", &web("command: [httpd, -p, :8000]"))]).unwrap_err().to_string();
    assert!(refusal.contains("if this colon belongs to a value, put quotes around the value"), "{refusal}");
}
