//! Tests which texts a log hides, and which it keeps.

use super::search::LINE_BYTES_MAX;
use super::*;

fn mask() -> SecretMask {
    let mut values = SecretValues::default();
    let variables = [
        "DB_PASSWORD=hunter2hunter2",
        "api_key=0123456789",
        "SHORT_TOKEN=1234567",
        "POSTGRES_PASSWORD=postgres",
        "TLS_KEY=/run/secrets/key",
        "COLOUR=lightgreen",
        "DSN=Host=database;Password=in-a-string;Port=5432",
        "DATABASE_URL=postgres://shop:p@ss/word!@db/shop",
    ];
    values.add_variables(&variables.map(String::from));
    values.add(b"[smtp]\r\n  password = \"correct horse\"\r\nAAAABBBBCCCC\r\n");
    values.forget_parts_of("postgres:17");
    SecretMask::new(&values)
}

#[test]
fn secrets_are_hidden_wherever_the_stream_is_split() {
    for (text, expected) in [
        ("xhunter2hunter2x 0123456789\n", "x<hidden>x <hidden>\n"),
        ("1234567 lightgreen postgres /run/secrets/key [smtp]", "1234567 lightgreen postgres /run/secrets/key [smtp]"),
        ("bad password p@ss/word!\rnext", "bad password <hidden>\rnext"),
        ("login: correct horse\nAAAABBBBCCCC", "login: <hidden>\n<hidden>"),
        ("GET https://ci:unknown-token@host/x failed", "GET https://ci:<hidden>@host/x failed"),
        ("database refuses in-a-string", "database refuses <hidden>"),
        ("a://u:0123456789-and-more@h", "a://u:<hidden>@h"),
        (
            r#"{"url":"http://db:80","by":"someone@example.com"}"#,
            r#"{"url":"http://db:80","by":"someone@example.com"}"#,
        ),
        ("http://host:8080/users/ann@example.com", "http://host:8080/users/ann@example.com"),
    ] {
        assert_eq!(mask().hide(text), expected);
        for size in 1..=text.len() {
            let mut stream = MaskedStream::new(mask());
            let chunks = text.as_bytes().chunks(size).chain([&b""[..]]);
            assert_eq!(Vec::from_iter(chunks.flat_map(|it| stream.pass(it))), expected.as_bytes(), "{size}");
        }
    }
}

#[test]
fn secret_in_an_endless_line_is_hidden_at_each_place() {
    for before in LINE_BYTES_MAX - 16..LINE_BYTES_MAX + 2 {
        let (start, end) = ("-".repeat(before), "-".repeat(8_000));
        let (mut stream, text) = (MaskedStream::new(mask()), format!("{start}hunter2hunter2{end}"));
        let mut shown = Vec::from_iter(text.as_bytes().chunks(4_099).flat_map(|it| stream.pass(it)));
        assert!(shown.len() >= before.min(LINE_BYTES_MAX), "the line is not held whole");
        shown.extend(stream.pass(b""));
        assert!(shown == format!("{start}{HIDDEN}{end}").as_bytes(), "{before}");
    }
}

fn hide(variables: &[&str], file: &str, text: &str) -> String {
    let mut values = SecretValues::default();
    values.add_variables(&Vec::from_iter(variables.iter().map(|it| (*it).to_owned())));
    values.add(file.as_bytes());
    SecretMask::new(&values).hide(text)
}

/// The settings are usual in projects with Laravel, Symfony, Rails, Django, Next.js and nginx.
#[test]
fn ordinary_words_stay() {
    for (variable, text) in [
        ("MAIL_PASSWORD=password", "password authentication failed"),
        ("DATABASE_URL=postgres://postgres:postgres@db/x", "/var/lib/postgresql/data is ready"),
        ("WORDPRESS_DB_PASSWORD=wordpress", "GET /wordpress/index.php"),
        ("SORT_KEY=created_at", "ORDER BY created_at"),
        ("CACHE_KEY=updatedAt", "{\"updatedAt\":1}"),
        ("PROXY_PASS=http://backend:8080/api/v2", "connect to http://backend:8080/api/v2"),
        ("TLS_KEY=/etc/ssl/private/site.key", "cannot read /etc/ssl/private/site.key"),
        ("JWT_SECRET_KEY=config/jwt/private.pem", "config/jwt/private.pem is missing"),
        ("REDIS_KEY_PREFIX=laravel_database_", "GET laravel_database_user"),
        ("ACCESS_TOKEN_TTL=86400000", "expires in 86400000"),
        ("PASSWORD_RESET_URL=https://shop.test/reset", "see https://shop.test/reset"),
        // From testdrivenio/django-on-docker, laravel/laravel, wagtail/bakerydemo and docker/awesome-compose.
        ("SQL_PASSWORD=hello_django", "using settings 'hello_django.settings'"),
        ("REDIS_PASSWORD=null", "{\"user\":null}"),
        ("POSTGRES_PASSWORD=changeme", "see docs/changeme.md"),
        ("DATABASE_PASSWORD=/run/secrets/db-password", "cannot read /run/secrets/db-password"),
        ("A=1", "https://host:443,status=200,user=ann@example.com"),
    ] {
        assert_eq!(hide(&[variable], "", text), text, "{variable}");
    }
    let file = "database:\n  host: db.example.com\n  password: yaml-pass-778899\nproduction\nenvironment: production\n";
    let text = "database: db.example.com started in production, environment: production";
    assert_eq!(hide(&[], file, text), text);
    let url = "https://oauth2.googleapis.com/token";
    assert_eq!(hide(&[], &serde_json::json!({"token_uri": url}).to_string(), url), url);
}

#[test]
fn secrets_in_variables_and_structured_files_are_hidden() {
    let pem = "-----BEGIN PRIVATE KEY-----\nMIIEvQIBADANBgkqhkiG9w0B\n-----END PRIVATE KEY-----\n";
    let account = serde_json::json!({"type": "service_account", "private_key": pem}).to_string();
    for (variable, file, secret) in [
        ("DB_PASSWORD_PROD=prod-pass-1234", "", "prod-pass-1234"),
        ("DATABASE_URL=postgresql://app:!ChangeMe!@database:5432/app", "", "!ChangeMe!"),
        ("API_KEY_2=k2-abcdef-123456", "", "k2-abcdef-123456"),
        ("DB_PASSWORD=qzkvtrwaxmpl", "", "qzkvtrwaxmpl"),
        ("DB_PASSWORD=correct-horse-battery", "", "correct-horse-battery"),
        ("APP_KEY=/Zq8x1LmWvK4j7Zq8x1LmW/v", "", "/Zq8x1LmWvK4j7Zq8x1LmW/v"),
        ("", "https://chat.test/hooks/T0AB/q8x1LmWvK4j7Zq8x\n", "https://chat.test/hooks/T0AB/q8x1LmWvK4j7Zq8x"),
        ("", "database:\n  password: yaml-pass-778899 # rotated\n", "yaml-pass-778899"),
        ("", "users:\n  - api-key: 'quoted pass 1'\n", "quoted pass 1"),
        ("", "{\n  \"db\": {\"dbPassword\": \"json-pass-1\"}\n}", "json-pass-1"),
        ("", "A=1\nSTRIPE_SK=sk_test_q8x1LmWvK4j7\n", "sk_test_q8x1LmWvK4j7"),
        ("", &account, "MIIEvQIBADANBgkqhkiG9w0B"),
        ("", "ann:x7k2m9q4", "ann:x7k2m9q4"),
    ] {
        assert_eq!(hide(&[variable], file, &format!("bad {secret}.")), "bad <hidden>.", "{variable}{file}");
    }
    assert_eq!(hide(&["MAIL_PASSWORD=sunshine"], "", "MAIL_PASSWORD=sunshine"), "MAIL_PASSWORD=<hidden>");
    assert_eq!(hide(&[], "sunshine\n", "sunshine\nmore sunshine\nsunshine"), "<hidden>\nmore sunshine\n<hidden>");
}

#[test]
fn line_of_json_stays_json() {
    let variables = ["PIN_SECRET=12345678", r#"DB_PASSWORD=a"b\c-123456"#];
    let file = r#"{"user":"ann","password":"json-pass-1"}"#;
    for (text, expected) in [
        (r#"{"pin":12345678,"at":1.912345678001}"#, r#"{"pin":"<hidden>","at":"<hidden>"}"#),
        (r#"{"text":"a \" 12345678","n":12345678}"#, r#"{"text":"a \" <hidden>","n":"<hidden>"}"#),
        (r#"{"text":"a\"b\\c-123456"}"#, r#"{"text":"<hidden>"}"#),
        (r#"{"config":{"user":"ann","password":"json-pass-1"}}"#, r#"{"config":{"user":"ann","password":"<hidden>"}}"#),
        ("{\"a\":1}\npin 12345678", "{\"a\":1}\npin <hidden>"),
    ] {
        assert_eq!(hide(&variables, file, text), expected);
    }
}

#[test]
fn large_secret_uncovers_no_other_one_and_is_named() {
    let lines = String::from_iter((0..4_000).map(|number| format!("{number:064}\n")));
    let key = "ab12".repeat(32);
    for (file, is_named) in [(lines.clone(), true), (format!("-----BEGIN CERTIFICATE-----\n{lines}"), false)] {
        let mut values = SecretValues::default();
        values.add(file.as_bytes());
        values.add_variable("SECRET_KEY_BASE", &key);
        let mask = SecretMask::new(&values);
        assert_eq!((mask.hide(&key), mask.warning().is_some()), (HIDDEN.to_owned(), is_named));
    }
}
