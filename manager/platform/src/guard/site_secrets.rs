//! Refuses a user's change that would give a route a useless certificate or list of passwords.
//!
//! This is no rule of `apply`, because two versions of a TLS library may judge a key differently.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use skep_proto::model::route::passwords::PasswordFile;
use skep_proto::model::{Moment, ObjectKind};
use skep_proto::pb;

use crate::site_certificate;
use skep_manager_state::store::{Change, State};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SecretUse<'a> {
    Passwords,
    CertificateOf(&'a str),
}

/// Returns each pair of a secret's name and its use.
fn pairs<'a>(routes: impl Iterator<Item = &'a pb::HttpRoute>) -> BTreeSet<(String, SecretUse<'a>)> {
    let uses = routes.flat_map(|route| {
        let certificates = route.hosts().map(move |host| (&route.tls_secret, SecretUse::CertificateOf(host)));
        certificates.chain([(&route.basic_auth, SecretUse::Passwords)])
    });
    uses.filter(|(name, _)| !name.is_empty()).map(|(name, purpose)| (name.to_ascii_lowercase(), purpose)).collect()
}

/// Returns the first problem of a new secret or a new use. A certificate that has expired in use
/// blocks no release.
pub(super) fn problem(state: &State, changes: &[Change], now: Moment) -> Option<pb::StackProblem> {
    let mut contents = BTreeMap::new();
    let mut routes = BTreeMap::new();
    for change in changes {
        match change {
            Change::CreateObject { spec, .. } if spec.content.kind() == ObjectKind::Secret => {
                contents.insert(spec.name.to_ascii_lowercase(), spec.content.data());
            }
            Change::AddObjectVersion { id, content, .. } => {
                let secret = state.object(ObjectKind::Secret, *id);
                contents.extend(secret.map(|it| (it.spec.name.to_ascii_lowercase(), content.data.as_slice())));
            }
            Change::CreateService { spec, .. } | Change::UpdateService { spec, .. } => {
                routes.insert(spec.name.to_string(), spec.routes.clone());
            }
            // An update that waits for its turn is only in the revision.
            Change::ChangeStack { change, .. } => {
                let snapshot = change.added.last().and_then(|it| pb::StackSnapshot::decode(it.snapshot.clone()).ok());
                routes.extend(snapshot.unwrap_or_default().services.into_iter().map(|spec| (spec.name, spec.routes)));
            }
            _ => {}
        }
    }
    let mut after = pairs(routes.values().flatten());
    if contents.is_empty() && after.is_empty() {
        return None;
    }
    let before = pairs(state.routes().map(|(_, route)| route));
    let kept = state.routes().filter(|(service, _)| !routes.contains_key(service.spec.name.as_str()));
    after.extend(pairs(kept.map(|(_, route)| route)));
    after.iter().filter(|pair| contents.contains_key(&pair.0) || !before.contains(*pair)).find_map(|(name, purpose)| {
        let stored = state.object_by_name(ObjectKind::Secret, name).map(|secret| secret.spec.content.data());
        let content = contents.get(name).copied().or(stored)?;
        let message = match purpose {
            SecretUse::Passwords => {
                format!("use secret {name} for basic auth: {}", PasswordFile::read(content).fault()?)
            }
            SecretUse::CertificateOf(host) => {
                let error = site_certificate::read(content, host, now).err()?;
                format!("use secret {name} as the certificate of {host}: {error}")
            }
        };
        Some(pb::StackProblem { subject: name.clone(), message, ..Default::default() })
    })
}
