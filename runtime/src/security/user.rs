//! Finds the user and groups of a program in `/etc/passwd` and `/etc/group` of the image.

/// User, groups and home directory of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserIds {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Supplementary groups, including the main group. Otherwise, a program could leave its main
    /// group by changing its group id. It could then open files that deny access to that group.
    /// *Source:* CVE-2022-36109.
    pub groups: Vec<u32>,
    /// Home directory, for the variable `HOME`.
    pub home: String,
}

/// The user or group cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownUser {
    /// No user has this name.
    #[error("unable to find user {name}: no matching entries in passwd file")]
    User {
        /// The unknown name.
        name: String,
    },
    /// No group has this name.
    #[error("unable to find group {name}: no matching entries in group file")]
    Group {
        /// The unknown name.
        name: String,
    },
    /// A user or group id is too large.
    #[error("uids and gids must be in range 0-{NUMBER_MAX}, and that of {name} is not")]
    OutOfRange {
        /// The invalid id as text, or the name of the user whose id is invalid.
        name: String,
    },
}

/// Highest valid user or group id. The limit excludes `u32::MAX`, which the kernel reads as "do not
/// change the user". With that id, the program would run as root. *Source:* Docker.
const NUMBER_MAX: u32 = i32::MAX.cast_unsigned();

/// A line of `/etc/passwd`.
struct PasswdLine<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

/// A line of `/etc/group`.
struct GroupLine<'a> {
    name: &'a str,
    gid: u32,
    members: &'a str,
}

/// Finds the ids for `wanted`, which has the form `user[:group]` with names or numbers. An empty
/// user name means root.
///
/// A number is always treated as an id, even if `/etc/passwd` or `/etc/group` does not list it. If
/// `/etc/passwd` has no line for the user, the group is 0 and the home directory is `/`. If
/// `wanted` contains a group, the user's supplementary groups are ignored. *Source:* Docker's
/// `--user`.
///
/// # Errors
/// If the files do not contain the name, or if an id is too large.
pub fn resolve(wanted: &str, passwd: &str, group: &str) -> Result<UserIds, UnknownUser> {
    let (user, named_group) = wanted.split_once(':').unwrap_or((wanted, ""));
    let user = if user.is_empty() { "0" } else { user };
    let number = number(user)?;
    let line = users(passwd).find(|p| number.map_or(p.name == user, |uid| p.uid == uid));
    let (uid, mut gid, home) = match (&line, number) {
        (Some(p), _) => (p.uid, p.gid, p.home),
        (None, Some(uid)) => (uid, 0, "/"),
        (None, None) => return Err(UnknownUser::User { name: user.to_owned() }),
    };
    let mut groups = line.map_or_else(Vec::new, |p| memberships(p.name, group));
    if !named_group.is_empty() {
        (gid, groups) = (group_number(named_group, group)?, Vec::new());
    }
    if uid > NUMBER_MAX || groups.iter().chain([&gid]).any(|g| *g > NUMBER_MAX) {
        return Err(UnknownUser::OutOfRange { name: user.to_owned() });
    }
    groups.insert(0, gid);
    Ok(UserIds { uid, gid, groups, home: if home.is_empty() { "/" } else { home }.to_owned() })
}

/// Adds the groups in `wanted` to the user's supplementary groups. Each group is a name or a
/// number. The argument `group` is the content of the file `/etc/group`. *Source:* Docker's
/// `--group-add`.
///
/// # Errors
/// If `/etc/group` does not contain one of the names, or if an id is too large.
pub(crate) fn add_groups(ids: &mut UserIds, wanted: &[String], group: &str) -> Result<(), UnknownUser> {
    for name in wanted {
        let gid = group_number(name, group)?;
        if gid > NUMBER_MAX {
            return Err(UnknownUser::OutOfRange { name: name.clone() });
        }
        if !ids.groups.contains(&gid) {
            ids.groups.push(gid);
        }
    }
    Ok(())
}

/// Parses an id. Returns `None` if the text is not a number.
fn number(text: &str) -> Result<Option<u32>, UnknownUser> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(None);
    }
    let number = text.parse().ok().filter(|number| *number <= NUMBER_MAX);
    number.map(Some).ok_or_else(|| UnknownUser::OutOfRange { name: text.to_owned() })
}

fn group_number(wanted: &str, group: &str) -> Result<u32, UnknownUser> {
    if let Some(number) = number(wanted)? {
        return Ok(number);
    }
    let found = groups(group).find(|g| g.name == wanted);
    found.map(|g| g.gid).ok_or_else(|| UnknownUser::Group { name: wanted.to_owned() })
}

fn memberships(user: &str, group: &str) -> Vec<u32> {
    let mine = |g: &GroupLine<'_>| g.members.split(',').any(|member| member == user);
    groups(group).filter(mine).map(|g| g.gid).collect()
}

fn users(passwd: &str) -> impl Iterator<Item = PasswdLine<'_>> {
    passwd.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let (uid, gid) = (fields.get(2)?.parse().ok()?, fields.get(3)?.parse().ok()?);
        Some(PasswdLine { name: fields[0], uid, gid, home: fields.get(5).copied().unwrap_or("") })
    })
}

fn groups(group: &str) -> impl Iterator<Item = GroupLine<'_>> {
    group.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let gid = fields.get(2)?.parse().ok()?;
        Some(GroupLine { name: fields[0], gid, members: fields.get(3).copied().unwrap_or("") })
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use proptest::prelude::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n# odd line\napp:x:1000:100::/home/app:/bin/sh\n";
    const GROUP: &str = "root:x:0:\nusers:x:100:\naudio:x:29:app,other\nvideo:x:44:other\n";

    fn ids_of(wanted: &str) -> Result<(u32, u32, Vec<u32>, String), UnknownUser> {
        resolve(wanted, PASSWD, GROUP).map(|i| (i.uid, i.gid, i.groups, i.home))
    }

    #[test]
    fn user_can_be_given_as_name_or_number() {
        let app = (1000, 100, vec![100, 29], "/home/app".to_owned());
        assert_eq!(ids_of("app"), Ok(app.clone()));
        assert_eq!(ids_of("1000"), Ok(app));
        assert_eq!(ids_of(""), Ok((0, 0, vec![0], "/root".to_owned())));
    }

    #[test]
    fn requested_group_replaces_all_groups_of_the_user() {
        assert_eq!(ids_of("app:audio").map(|i| (i.1, i.2)), Ok((29, vec![29])));
        assert_eq!(ids_of("7:8"), Ok((7, 8, vec![8], "/".to_owned())));
    }

    #[test]
    fn numeric_user_id_works_without_a_passwd_entry() {
        assert_eq!(ids_of("nobody"), Err(UnknownUser::User { name: "nobody".to_owned() }));
        assert_eq!(ids_of("app:none"), Err(UnknownUser::Group { name: "none".to_owned() }));
        assert_eq!(ids_of("4711"), Ok((4711, 0, vec![0], "/".to_owned())));
    }

    #[test]
    fn additional_groups_extend_the_groups_of_the_user() {
        let mut ids = resolve("app", PASSWD, GROUP).unwrap();
        add_groups(&mut ids, &["video", "29", "7"].map(str::to_owned), GROUP).unwrap();
        assert_eq!(ids.groups, [100, 29, 44, 7]);
        for wanted in ["ghosts", "", "4294967295"] {
            assert!(add_groups(&mut ids, &[wanted.to_owned()], GROUP).is_err(), "{wanted:?}");
        }
        assert!(add_groups(&mut ids, &["evil".to_owned()], "evil:x:4294967295:\n").is_err());
    }

    #[test]
    fn out_of_range_user_id_is_refused() {
        for wanted in ["4294967295", "2147483648", "99999999999999999999", "0:4294967295"] {
            assert!(matches!(ids_of(wanted), Err(UnknownUser::OutOfRange { .. })), "{wanted}");
        }
        let line = "evil:x:4294967295:0::/:/bin/sh\n";
        assert_matches!(resolve("evil", line, ""), Err(UnknownUser::OutOfRange { .. }));
        let line = "evil:x:1:4294967295::/:/bin/sh\n";
        assert_matches!(resolve("evil", line, ""), Err(UnknownUser::OutOfRange { .. }));
        assert_matches!(resolve("7", "", "evil:x:4294967295:7\n"), Ok(UserIds { uid: 7, .. }));
    }

    #[test]
    fn numeric_user_is_treated_as_an_id_and_not_as_a_name() {
        let passwd = "1000:x:0:0::/root:/bin/sh\napp:x:1000:100::/home/app:/bin/sh\n";
        assert_eq!(resolve("1000", passwd, "").map(|i| i.uid), Ok(1000));
        assert_eq!(resolve("0:7", passwd, "7:x:0:\n").map(|i| i.gid), Ok(7));
    }

    proptest! {
        #[test]
        fn user_lookup_does_not_panic_on_random_text(wanted in ".{0,20}", passwd in "(.{0,40}\n){0,5}", group in "([a-z:0-9,]{0,40}\n){0,5}") {
            let _ = resolve(&wanted, &passwd, &group);
        }
    }
}
