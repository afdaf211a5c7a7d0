//! Tests of `x-skep.http`.

use super::*;

fn routes(keys: &str) -> Result<String, String> {
    let text = web(keys) + "  auth: {image: auth}\nsecrets:\n  users: {file: users}\n  pem: {external: true}\n";
    let stack = try_stack(&[("compose.yaml", &text), ("users", "x")]).map_err(|error| error.to_string())?;
    Ok(stack.service("web").routes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
}

#[test]
fn routes_have_a_short_and_a_long_form() {
    for (keys, expected) in [
        ("x-skep: {http: Shop.example}", "shop.example"),
        ("expose: [3000]\nx-skep: {http: [a.example, 'b.example:81/x']}", "a.example:3000 b.example:81/x"),
        ("x-skep: {http: {host: a.example, path: /api, port: 81, tls: off}}", "a.example:81/api,tls=off"),
        ("x-skep: {http: [{host: '*.a.example', tls: {secret: pem}}]}", "*.a.example,tls-secret=pem"),
        ("x-skep: {http: {host: a, basic_auth: users, allow: '::1'}}", "a,basic-auth=shop_users,allow=::1"),
        ("x-skep: {http: {host: a, forward_auth: 'auth:9/v'}}", "a,forward-auth=shop_auth:9/v"),
        ("x-skep: {http: {host: a, forward_auth: 'sso_auth:9'}}", "a,forward-auth=sso_auth:9"),
        (
            "x-skep: {http: {host: a, protocol: https, compress: off, judge: false}}",
            "a,protocol=https,compress=off,judge=false",
        ),
        ("x-skep: {http: {host: a, basic_auth: pem, hide_password: true}}", "a,basic-auth=pem,hide-password=true"),
        ("x-skep: {http: {host: a, basic_auth: pem, allow_preflight: true}}", "a,basic-auth=pem,allow-preflight=true"),
        ("x-skep: {http: 'a.test  B.test:81/x,sticky'}", "a.test:81/x,sticky=true b.test:81/x,sticky=true"),
        ("x-skep: {http: 'a.test,b.test,allow=10.0.0.1'}", "a.test,allow=10.0.0.1 b.test,allow=10.0.0.1"),
        ("x-skep: {http: 'a.test, b.test:81'}", "a.test:81 b.test:81"),
        ("x-skep: {http: 'a.test ${EMPTY}:81'}", "a.test:81"),
        ("x-skep: {http: {host: 'a.test b.test', redirect_from: c.test}}", "a.test,redirect-from=c.test b.test"),
        ("x-skep: {http: false}", ""),
    ] {
        assert_eq!(routes(keys).as_deref(), Ok(expected));
    }
}

#[test]
fn mistake_in_a_route_is_refused_instead_of_opening_the_site() {
    for (value, advice) in [
        ("'${EMPTY}'", "is missing or empty"),
        ("{host: a, basic_auth: '${EMPTY}'}", "is missing or empty"),
        ("{host: a, allow: '${EMPTY}'}", "10.0.0.0/8"),
        ("{host: a, basic_auth: null}", "is empty"),
        ("{host: a, allow: []}", "empty list"),
        ("{host: a, basic_aut: users}", "write \"basic_auth\""),
        ("{host: a, basic_auth: other}", "is not declared"),
        ("true", "write its host"),
        ("'a.test b!.test'", "b!.test"),
    ] {
        let error = routes(&format!("x-skep: {{http: {value}}}")).unwrap_err();
        assert!(error.contains(advice), "{value}: {error}");
    }
}

#[test]
fn label_can_use_only_external_secrets() {
    for (name, is_valid) in [("users", false), ("shop_users", false), ("pem", true)] {
        let result = routes(&format!("deploy: {{labels: {{skep.http: 'a,basic-auth={name}'}}}}"));
        assert_eq!(result.is_ok(), is_valid, "{result:?}");
    }
}

#[test]
fn extension_key_in_another_case_is_not_ignored() {
    let error = routes("x-Skep: {http: a}").unwrap_err();
    assert!(error.contains("write \"x-skep\""), "{error}");
}

#[test]
fn time_for_sleep_becomes_a_label_of_each_service_with_a_route() {
    let file = |time: &str| {
        let others = "  db: {image: db}\n  admin: {image: admin, deploy: {labels: {skep.http: b.example}}}\n";
        format!("{}{others}x-skep: {{sleep: '{time}'}}\n", web("x-skep: {http: a.example}"))
    };
    let labels = |time: &str| {
        let stack = stack(&file(time));
        ["web", "admin", "db"].map(|key| stack.service(key).labels.get("skep.sleep").cloned().unwrap_or_default())
    };
    assert_eq!(labels("15m"), ["15m", "15m", ""]);
    assert_eq!(labels("${EMPTY}"), [""; 3]);
    let error = try_stack(&[("compose.yaml", &file("15"))]).unwrap_err().to_string();
    assert!(error.contains("such as 15m"), "{error}");
}

#[test]
fn sleep_without_a_route_gets_a_notice() {
    let notices = stack(&(web("") + "x-skep: {sleep: 15m}\n")).notices();
    assert!(notices.iter().any(|it| it.contains("\"sleep\" has no effect")), "{notices:?}");
}
