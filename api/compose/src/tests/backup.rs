//! Tests the key `x-skep.backup`.

use super::{stack, try_stack};

fn file(backup: &str) -> String {
    format!(
        "services:\n  db: {{image: a, volumes: ['data:/d/']}}\n  job: {{image: a, volumes: ['data:/e']}}\n\
         volumes: {{data: {{x-skep: {{backup: {backup}}}}}}}\n"
    )
}

#[test]
fn all_writers_get_the_policy_and_one_gets_the_command() {
    let stack = stack(&file("{service: db, tar_command: 'cd /d; tar c .', to: [a, b], keep: {daily: 7}}"));
    assert_eq!(stack.service("db").labels["skep.backup./d"], "to=a,b; keep=daily:7; tar_command=cd /d; tar c .");
    assert_eq!(stack.service("job").labels["skep.backup./e"], "to=a,b; keep=daily:7");
}

#[test]
fn invalid_policy_is_refused_with_its_key() {
    let cases = [
        ("{shedule: '@daily'}", "write \"schedule\""),
        ("{keep: {dayly: 7}}", "\"keep\" is not valid"),
        ("{tar_command: x}", "\"service\" must name"),
        ("{service: db}", "needs \"tar_command\""),
        ("sometimes", "true or false"),
    ];
    for (backup, expected) in cases {
        let error = try_stack(&[("compose.yaml", &file(backup))]).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
