//! Tests of the changes of single variables in env files.

use super::super::variables::{differences, edit};
use super::*;

fn stored(files: &[&str]) -> pb::FollowerSecrets {
    pb::FollowerSecrets { env_files: files.iter().map(|it| it.as_bytes().to_vec()).collect(), ..Default::default() }
}

#[test]
fn variable_changes_in_its_place_and_leaves_the_rest() {
    for (files, value, expected) in [
        (&[][..], Some("1"), Ok("A=1\n")),
        (&["B=$A"], Some("1"), Ok("A=1\nB=$A")),
        (&["B=1", "C=1"], Some("1"), Ok("A=1\n|B=1|C=1")),
        (&["# A=0\nexport A = 0 # old\r\nAA=$A\n", "A: 0"], Some("1"), Ok("# A=0\nA=1\nAA=$A\n|A=1\n")),
        (&["B='x\nA=0'\nA=\"0\\\"\nC=0\" D=1"], Some("1"), Ok("B='x\nA=0'\nA=1\n D=1")),
        (&["A\nB=1"], Some("pa$$ \"w\\\n"), Ok("A=\"pa\\$\\$ \\\"w\\\\\\n\"\nB=1")),
        (&["A=0\nB=1", "A=2"], None, Ok("B=1|")),
        (&["# A=0"], None, Err("A is not stored")),
        (&[], Some("\0"), Err("zero byte")),
    ] {
        let (mut secrets, mut request) = (stored(files), pb::UpdateVariablesRequest::default());
        match value {
            Some(value) => request.set = [("A".into(), value.into())].into(),
            None => request.unset = vec!["A".into()],
        }
        match (edit(&mut secrets, &request), expected) {
            (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
            (result, _) => {
                let text = String::from_utf8(secrets.env_files.join(&b'|')).unwrap();
                assert_eq!(result.ok().map(|()| text.as_str()), expected.ok(), "{files:?}");
            }
        }
    }
}

#[test]
fn older_file_names_its_differences_and_drops_only_with_force() {
    let mut site = deployed();
    site.follow(&pb::FollowStackRequest {
        secrets: Some(stored(&["KEY=new\nSTRIPE=x\nSAME=1"])),
        ..request("shop", "main")
    });
    let update = |force| {
        let secrets = Some(stored(&["SAME=1\nKEY=old\nFLAG=1\n"]));
        let update = pb::UpdateFollowerRequest { name: "shop".into(), secrets, force, ..Default::default() };
        settings::update(&site.world.state, &update, node_id(1), site.world.now)
    };
    assert!(update(false).unwrap_err().to_string().contains("would drop the variables STRIPE,"));
    assert_eq!(
        differences(&site.stored(), &update(true).unwrap()).to_string(),
        "added FLAG; changed KEY; dropped STRIPE"
    );
}
