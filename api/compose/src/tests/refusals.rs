//! Tests the errors for invalid files. Each error must contain the line number and advice.

use super::*;

fn refusal(files: &[(&str, &str)]) -> String {
    try_stack(files).unwrap_err().to_string()
}

#[test]
fn error_for_an_invalid_service_setting_shows_the_line_number() {
    let cases = [
        ("enviroment: {}", 4, "\"web\" has no key \"enviroment\"; write \"environment\""),
        ("deploy:\n  replica: 2", 5, "\"deploy\" has no key \"replica\"; write \"replicas\""),
        ("deploy:\n  replicas: two", 5, "\"replicas\" must be a whole number"),
        ("deploy: {mode: global, replicas: 2}", 4, "contradicts the global mode"),
        ("deploy:\n  placement:\n    constraints:\n      - node.role==boss", 7, "no node can satisfy"),
        ("tty: true\ndeploy:\n  mode: replicated\n  replicas: 99999999", 7, "the number of replicas"),
        ("tty: true\nx-skep:\n  min_available: 500%", 6, "between 0 and 100"),
        ("deploy: {x-skep: {}}", 4, "move it directly below the name of a service"),
        ("x-skep:\n  job: {schedule: '0 0 30 2 *'}", 5, "never"),
        ("x-skep: {min_availble: 1}", 4, "write \"min_available\""),
        ("ports: 80", 4, "must be a list"),
        ("ports:\n  - 80\n  - 99999:80", 6, "must be a port up to 65535"),
        ("ports: ['1-2:1-3']", 4, "different lengths"),
        ("ports: ['1-65535']", 4, "more than 1024 ports"),
        ("volumes: ['data:/data']", 4, "the volume \"data\" is not declared"),
        ("volumes: ['$DATA:/data']", 4, "(the variable DATA is not set, so it is empty)"),
        ("networks: [back]", 4, "add it to the top-level \"networks\""),
        ("network_mode: service:vpn", 4, "cannot name another service"),
        ("pid: service:vpn", 4, "cannot name another service"),
        ("depends_on: [wep]", 4, "the stack has no service \"wep\"; write \"web\", or activate its profile"),
        ("healthcheck: {interval: 30}", 4, "must be a duration"),
        ("pre_start: [{user: x}]", 4, "needs \"command\" or \"image\""),
        ("scale: 2\npre_start:\n  - {command: a, per_replica: true}\n  - {command: b}", 7, "move it up"),
        ("volumes_from: ['container:x']", 4, "cannot name a container"),
        ("volumes_from: [web]", 4, "\"volumes_from\" has a cycle: web -> web"),
        ("secrets: [{source: a, x-skep: {on_change: reload}}]", 4, "must be nothing, roll, signal or signal:NAME"),
        ("provider: {type: x}", 4, "is not possible in a stack"),
        ("image: other", 4, "the key \"image\" is already in line 3"),
        ("user: ${A:x}", 4, "is not a variable"),
        ("user: !secret x", 4, "the tag !secret is unknown"),
        ("user: a: b", 4, "this is not valid YAML"),
    ];
    for (keys, line, wanted) in cases {
        let error = refusal(&[("compose.yaml", &web(keys))]);
        assert!(error.starts_with(&format!("read compose.yaml:{line}: ")) && error.contains(wanted), "{keys}: {error}");
    }
}

#[test]
fn validation_error_shows_the_line_in_the_compose_file() {
    fn check(spec: &skep_proto::model::ServiceSpec) -> Option<String> {
        let container = &spec.task.container;
        let problem = match () {
            () if container.image == "bad" => "use the image",
            () if container.groups.iter().any(|group| group == "bad") => "use the group",
            () if container.tty && container.init => "use both",
            () => return None,
        };
        Some(problem.to_owned())
    }
    let cases = [
        (web("user: a\ngroup_add:\n  - good\n  - bad\n  - other"), "compose.yaml:7: failed to use the group"),
        (web("tty: true\ninit: true\nuser: a"), "compose.yaml:5: failed to use both"),
        (web("group_add: [bad]\ntty: true\ninit: true"), "compose.yaml:4: failed to use the group"),
        (web("user: a").replace("image: web", "image: bad"), "compose.yaml:3: failed to use the image"),
    ];
    for (text, wanted) in cases {
        let (files, mut stack) = ([("compose.yaml", text.as_str())], stack(&text));
        let problems = project(&files).unwrap().locate_problems(&Files(&files), &mut stack, check);
        assert_eq!(problems.iter().map(ToString::to_string).collect::<Vec<_>>(), [wanted]);
        assert_eq!(stack.places["shop_web"], problems[0].place);
    }
}

#[test]
fn port_error_shows_the_line_in_the_compose_file() {
    let stack = stack(&web("ports:\n  - 81:80\n  - 2376-2378:90-92\n  - 2377:53/udp\n  - 99"));
    let (tcp, udp) = (pb::Protocol::Tcp, pb::Protocol::Udp);
    for (protocol, port, line) in [(tcp, 2377, 6), (udp, 2377, 7), (tcp, 99, 8), (pb::Protocol::Unspecified, 0, 2)] {
        let subject = "shop_web".to_owned();
        let problem = pb::StackProblem { subject, port, protocol: protocol.into(), ..Default::default() };
        assert_eq!(stack.place_of(&problem).unwrap().to_string(), format!("compose.yaml:{line}"));
    }
}

#[test]
fn error_for_an_invalid_alias_shows_the_line_in_the_compose_file() {
    fn check(spec: &skep_proto::model::ServiceSpec) -> Option<String> {
        let mut aliases = spec.task.networks.iter().flat_map(|attachment| &attachment.aliases);
        aliases.any(|alias| alias == "a b").then(|| "use the alias".to_owned())
    }
    let aliases = "networks:\n  default:\n    aliases:\n      - good\n      - a b";
    for (keys, line) in [("user: a\ncontainer_name: a b", 5), (aliases, 8)] {
        let text = web(keys);
        let (files, mut stack) = ([("compose.yaml", text.as_str())], stack(&text));
        let problems = project(&files).unwrap().locate_problems(&Files(&files), &mut stack, check);
        assert_eq!(problems[0].to_string(), format!("compose.yaml:{line}: failed to use the alias"));
    }
}

#[test]
fn cycle_error_shows_the_whole_cycle() {
    let waiting = "services:\n  a: {image: a, depends_on: [b]}\n  b: {image: b, links: [a]}\n";
    assert!(refusal(&[("compose.yaml", waiting)]).contains(":2: \"depends_on\" has a cycle: a -> b -> a"));
    let extending = "services:\n  a: {extends: b}\n  b: {extends: a}\n";
    assert!(
        refusal(&[("compose.yaml", extending)]).contains(":3: \"extends\" has a cycle or is too deep: a -> b -> a")
    );
    let error = refusal(&[("compose.yaml", "include: [b.yaml]"), ("b.yaml", "include: [compose.yaml]")]);
    assert!(
        error.contains("b.yaml:1: \"include\" has a cycle or is too deep: compose.yaml -> b.yaml -> compose"),
        "{error}"
    );
}

#[test]
fn error_shows_which_file_contains_the_invalid_value() {
    let base = "services:\n  base:\n    image: a\n    tty: maybe\n";
    let files = [("compose.yaml", &*web("extends: {file: base.yaml, service: base}")), ("base.yaml", base)];
    assert_eq!(refusal(&files), "read base.yaml:4: \"tty\" must be true or false, not \"maybe\"");
    let files = [("compose.yaml", &*(web("") + "include: [b.yaml]")), ("b.yaml", &*web("user: x"))];
    assert_eq!(refusal(&files), "read compose.yaml:2: \"web\" is also defined in b.yaml:2; rename one of them");
}

#[test]
fn secret_that_is_too_large_is_refused() {
    let text = web("secrets: [key]") + "secrets:\n  key:\n    file: key\n";
    let error = refusal(&[("compose.yaml", &text), ("key", &"x".repeat(512_000))]);
    assert!(error.starts_with("read compose.yaml:7: \"file\" has 512000 bytes"), "{error}");
}

#[test]
fn service_cannot_wait_for_a_dependency_with_a_disabled_health_check() {
    let text =
        web("depends_on: {db: {condition: service_healthy}}") + "  db: {image: d, healthcheck: {disable: true}}\n";
    let error = refusal(&[("compose.yaml", &text)]);
    assert!(error.starts_with("read compose.yaml:4: \"depends_on\" waits until shop_db is healthy"), "{error}");
}
