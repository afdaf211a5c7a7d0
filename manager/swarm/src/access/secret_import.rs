//! Decides whether a node may create a secret.
//!
//! In a migration from Docker, the value of a secret may be known only to a worker. A worker must not
//! create secrets freely, because it could choose the password of a future service. So a user of a
//! manager first stores a permit, which names one secret and the nodes that may send it. The permit is
//! an ordinary config: it survives a leader change, and users can list and remove it.

use prost::Message;
use skep_proto::model::{FileContent, NodeId, ObjectContent, ObjectId, ObjectKind, ObjectSpec};
use skep_proto::pb;

use super::AccessError;
use skep_manager_state::store::{Change, State};

/// The label that makes a config a permit. Its value is the name of the secret.
pub const PERMIT_LABEL: &str = "skep.permit.secret";

/// Returns the changes that replace a permit with its secret, or none if a secret has the name.
///
/// # Errors
/// If `node` has no permit for the secret, or if the secret is not valid.
pub fn changes(
    state: &State,
    node: NodeId,
    request: pb::ImportSecretRequest,
    id: ObjectId,
) -> Result<Vec<Change>, AccessError> {
    let pb::ImportSecretRequest { name, permit, data } = request;
    let content = ObjectContent::Secret(FileContent { data: data.into(), is_template: false });
    if state.object_by_name(ObjectKind::Secret, &name).is_some() {
        return Ok(Vec::new());
    }
    let config = state.object_by_name(ObjectKind::Config, &permit);
    let config = config.filter(|it| it.spec.labels.get(PERMIT_LABEL) == Some(&name)).ok_or(AccessError::NoPermit)?;
    let permit = pb::SecretPermit::decode(config.spec.content.data()).ok();
    let permit = permit.filter(|permit| permit.nodes.contains(&node.to_bytes())).ok_or(AccessError::NoPermit)?;
    let spec = ObjectSpec { name, labels: permit.labels, content };
    spec.check()?;
    Ok(vec![
        Change::RemoveObject { id: config.id, if_version: config.meta.version },
        Change::CreateObject { id, spec: Box::new(spec) },
    ])
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::fixture::{World, node_id};

    #[test]
    fn permit_lets_only_its_nodes_create_only_its_secret_once() {
        let mut world = World::new(2);
        world.create_cluster(5);
        let permit = pb::SecretPermit { nodes: vec![node_id(1).to_bytes()], labels: [("a".into(), "b".into())].into() };
        let spec = ObjectSpec {
            name: "permit".into(),
            labels: [(PERMIT_LABEL.into(), "key".into())].into(),
            content: ObjectContent::Config(FileContent { data: permit.encode_to_vec().into(), is_template: false }),
        };
        world.apply(vec![Change::CreateObject { id: ObjectId::new(1), spec: Box::new(spec) }]);
        let import = |state: &State, node, name: &str, data: &str| {
            let request = pb::ImportSecretRequest { name: name.into(), permit: "permit".into(), data: data.into() };
            changes(state, node_id(node), request, ObjectId::new(2))
        };
        assert_eq!(import(&world.state, 2, "key", "x").err(), Some(AccessError::NoPermit));
        assert_eq!(import(&world.state, 1, "other", "x").err(), Some(AccessError::NoPermit));
        assert_matches!(import(&world.state, 1, "key", ""), Err(AccessError::Secret(_)));

        world.apply(import(&world.state, 1, "key", "x").unwrap());
        let secret = world.state.object_by_name(ObjectKind::Secret, "key").unwrap().clone();
        assert_eq!((secret.spec.content.data(), &secret.spec.labels), (&b"x"[..], &permit.labels));
        assert!(import(&world.state, 1, "key", "y").unwrap().is_empty());
        world.apply(vec![Change::RemoveObject { id: secret.id, if_version: secret.meta.version }]);
        assert_eq!(import(&world.state, 1, "key", "y").err(), Some(AccessError::NoPermit));
    }
}
