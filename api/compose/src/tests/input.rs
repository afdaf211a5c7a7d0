//! Tests of the forms in which people write files. The right values are those of Compose 2.40.

use proptest::prelude::*;

use super::*;
use crate::yaml::{self, MemoryBudget, YamlNode};

/// A Compose file and the env file `e`, as bytes.
struct EncodedFiles<'a>(&'a [u8], &'a [u8]);

impl ProjectFiles for EncodedFiles<'_> {
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        match path {
            "/app/compose.yaml" => Ok(self.0.to_vec()),
            "/app/e" => Ok(self.1.to_vec()),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        Files(&[]).time_zone_rule(name)
    }
}

fn encoded(files: &EncodedFiles<'_>) -> Result<Stack, ComposeError> {
    load(&options(&[("compose.yaml", "")]), files)?.stack(files)
}

fn with_env_file(lines: &[u8]) -> Result<Stack, ComposeError> {
    encoded(&EncodedFiles(web("env_file: e").as_bytes(), lines))
}

#[test]
fn env_files_have_the_same_values_as_in_compose() {
    let cases: [(&[u8], &str, usize); 10] = [
        (b"A=\"a\" B='b'export C=c", "A=a B=b C=c", 0),
        (b"A=\"a\"# note\r\nB = b # note\r\nC: c", "A=a B=b C=c", 0),
        (b"export\tA=1\nexport=2\nexportB=3", "A=1 export=2 exportB=3", 0),
        (b"# caf\xe9\nA=1", "A=1", 0),
        (br#"A="\a\b\f\v\0101\q\\$TAG""#, "A=\x07\x08\x0c\x0bA\\q\\2", 0),
        (br"A='a\'b\\'", r"A=a'b\\", 0),
        (b"A=\"x\r\ny\"\r\n", "A=x\r\ny", 0),
        (b"A=caf\xe9", "A=caf\u{fffd}", 1),
        (b"A= # note", "A=# note", 1),
        (b"A=\"a\"b\n", "A=a", 1),
    ];
    for (lines, wanted, notices) in cases {
        let stack = with_env_file(lines).unwrap();
        assert_eq!((stack.container("web").env.join(" ").as_str(), stack.notices().len()), (wanted, notices));
    }
}

#[test]
fn value_that_continues_after_its_quote_is_refused_with_its_line() {
    for line in [r#"JSON="{"k":"v"}""#, "PW='it''s'", "A=\"a\";"] {
        let error = with_env_file(format!("# note\nM=\"a\nb\"\n\n{line}\n").as_bytes()).unwrap_err().to_string();
        assert!(error.starts_with("read e:5: a value continues after its closing quote"), "{error}");
    }
}

#[test]
fn variables_of_compose_choose_the_env_files() {
    let text = web("user: ${A:-default}");
    let files = [("compose.yaml", &*text), (".env", "A=dot"), ("one", "A=one"), ("two", "A=two")];
    let user = |variables: &[(&str, &str)], flag: Option<&str>| {
        let mut options = options(&files);
        options.environment.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        options.env_files.extend(flag.map(str::to_owned));
        let stack = load(&options, &Files(&files)).and_then(|project| project.stack(&Files(&files)));
        stack.map_or_else(|error| error.message, |stack| stack.container("web").user.clone())
    };
    let (list, disable) = ("COMPOSE_ENV_FILES", "COMPOSE_DISABLE_ENV_FILE");
    assert_eq!(user(&[(list, "one,two,")], None), "two");
    assert_eq!(user(&[(list, "two")], Some("one")), "one");
    assert_eq!(user(&[(list, ""), (disable, "0")], None), "dot");
    assert_eq!(user(&[(disable, "1")], None), "default");
    assert_eq!(user(&[(disable, "true"), (list, "one")], None), "one");
    assert_eq!(user(&[(disable, "yes")], None), "COMPOSE_DISABLE_ENV_FILE must be true or false, not \"yes\"");
}

#[test]
fn layouts_that_docker_reads_are_read() {
    let cases = [
        ("command: [\n  \"a\",\n  \"b\"\n]", "a b"),
        ("command: [\n\"a\",\nb,\n]", "a b"),
        ("command: [ls, -, -l]", "ls - -l"),
        ("command: \"root\"# note", "root"),
        ("command: \"a\nb\"", "a b"),
    ];
    for (keys, wanted) in cases {
        assert_eq!(stack(&web(keys)).container("web").args.join(" "), wanted, "{keys}");
    }
    assert_eq!(stack(&(web("user: |") + "      a")).container("web").user, "a");
}

#[test]
fn syntax_error_shows_its_line() {
    let cases = [
        ("command: [\n  a\n]\nuser: a: b", 7),
        ("user: \"a\ntty: true\ninit: true", 4),
        ("user: \u{e4}\ntty\ninit: true", 5),
        ("user: a\ntty: *b", 5),
        ("user: a\ntty: &b [*b]", 5),
    ];
    for (keys, line) in cases {
        let error = try_stack(&[("compose.yaml", &web(keys))]).unwrap_err();
        assert_eq!(error.place.to_string(), format!("compose.yaml:{line}"), "{error}");
    }
}

#[test]
fn syntax_error_says_how_to_replace_a_tab_or_a_backslash() {
    for (keys, line, advice) in [
        ("user: \"\u{e4}\"\n\t\ntty: true", 5, "replace the tab with spaces"),
        ("user: \"\u{e4}\\'s\"", 4, r"remove the backslash, or write \\ to keep it"),
    ] {
        let error = try_stack(&[("compose.yaml", &web(keys))]).unwrap_err();
        assert!(error.place.line == line && error.message.ends_with(advice), "{error}");
    }
}

#[test]
fn compose_file_can_be_in_utf16() {
    let text = format!("\u{feff}{}", web("user: \u{e4}\u{1f41d}").replace('\n', "\r\n"));
    for bytes_of in [u16::to_le_bytes, u16::to_be_bytes] {
        let bytes: Vec<u8> = text.encode_utf16().flat_map(bytes_of).collect();
        assert_eq!(encoded(&EncodedFiles(&bytes, b"")).unwrap().container("web").user, "\u{e4}\u{1f41d}");
    }
}

#[test]
fn numbers_and_booleans_have_the_same_values_as_in_docker() {
    let keys = "environment: {A: True, B: 0022, C: 1.10, D: '1.10', E: 5}\nlabels: [a=1.10]\nuser: 0100\n\
                oom_score_adj: 010\nshm_size: 1_024";
    let stack = stack(&web(keys));
    let container = stack.container("web");
    assert_eq!(container.env, ["A=true", "B=18", "C=1.1", "D=1.10", "E=5"]);
    assert_eq!([&container.labels["a"], &container.user], ["1.10", "0100"]);
    assert_eq!((container.oom_score_adj, container.shm_bytes), (8, 1024));
    assert_eq!(stack.notices().len(), 3);
    assert_eq!(
        stack.notices()[1],
        "compose.yaml:4: B gets the value 18, as in Docker; put quotes around 0022 to keep it"
    );
}

#[test]
fn operator_of_the_shell_is_an_argument_and_causes_a_notice() {
    let plain = stack(&web("command: echo a && echo b"));
    assert_eq!(plain.container("web").args, ["echo", "a", "&&", "echo", "b"]);
    assert!(plain.notices().concat().starts_with("compose.yaml:4: no shell reads &&"));
    assert!(stack(&web("command: sh -c 'a && b'")).notices().is_empty());
}

#[test]
fn size_of_a_tmpfs_can_be_a_share_of_the_memory() {
    let stack = stack(&web("tmpfs: /t:size=10%"));
    assert_eq!(stack.container("web").mounts[0].tmpfs.as_ref().unwrap().options, ["size=10%"]);
}

#[test]
fn small_mappings_count_with_their_real_memory() {
    // Both files would need more than 100 MiB.
    let levels = (1..=15).map(|level| format!("x-{level}: &a{level} {{a: *a{0} , b: *a{0} }}\n", level - 1));
    let aliases = format!("x-0: &a0 {{a: b}}\n{}", levels.collect::<String>());
    let services: String = (0..120).map(|number| format!("  s{number}: {{ports: *p}}\n")).collect();
    let ports = format!("x-p: &p [{}]\nservices:\n{services}", "1,".repeat(1_000));
    for text in [aliases, ports] {
        let error = project(&[("compose.yaml", &text)]).map(drop).unwrap_err();
        assert!(error.message.contains("more than 64 MiB"), "{error}");
    }
}

#[test]
fn printed_project_has_the_types_and_forms_that_docker_stack_needs() {
    let keys = "ports: ['22:22', '127.0.0.1:81:80', '90-91:90-91/udp']\nvolumes: ['/a:/1:ro']\ndevices: ['/dev/a:r']\n\
                environment: [on=no, target=1, P=22:22, D=2024-01-01, N=1_000, V=$$A, M=@verbatim]\n\
                depends_on: [db]\ndeploy: {replicas: $TAG}\nsecrets: [{source: a, target: '1', mode: '440'}]";
    let text = web(&keys.replace("$TAG}", "'$TAG'}")) + "  db: {image: db}\nsecrets: {a: {external: yes}}\n";
    let printed = project(&[("compose.yaml", &text)]).unwrap().to_yaml();
    let wanted = "published: 22|target: 22|- 127.0.0.1:81:80/tcp|- 90-91:90-91/udp|read_only: true|- /dev/a:r|\"on\": \"no\"|\
                  target: \"1\"|P: \"22:22\"|D: \"2024-01-01\"|\"N\": \"1_000\"|V: $$A|M: '@verbatim'|- db|replicas: 2|\
                  - mode: 0440|external: true";
    for line in wanted.split('|') {
        assert!(printed.contains(&format!(" {line}\n")), "{line} is not in {printed}");
    }
    assert_eq!(stack(&printed).spec, stack(&text).spec, "{printed}");
}

proptest! {
    #[test]
    fn printed_text_is_read_back_unchanged(text in "[-0-9a-fn:_.#@'\"\\\\ \t\r\n\u{1b}\u{85}\u{2028}\u{feff}<=~|]{1,8}") {
        let place = crate::Place { file: "a".into(), line: 0 };
        let printed = yaml::write(&YamlNode::from_pairs(&place, &[(&text, &text)]), false);
        let read = yaml::parse(&printed, &place, &mut MemoryBudget::default()).unwrap();
        prop_assert_eq!(read[0].text_of(&text), &text);
    }
}
