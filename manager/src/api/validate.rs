//! Checks the specs of services and nodes. The `skep` command has the same checks.

pub use skep_api::validate::{Invalid, hostnames, node, service};

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::{Constraint, ServiceSpec};

    use super::*;

    #[test]
    fn hostname_template_is_checked_against_every_eligible_node() {
        let mut world = crate::fixture::World::new(2);
        let long = "n".repeat(60);
        world.edit_node(1, |node| node.description.hostname.clone_from(&long));
        let mut wanted = crate::fixture::replicated(3);
        wanted.task.container.hostname = "{{.Node.Hostname}}-web".into();
        let check = |spec: &ServiceSpec| hostnames(spec, world.state.nodes().map(AsRef::as_ref));
        assert_eq!(check(&wanted), Ok(()));
        wanted.task.container.hostname = "{{.Node.Hostname}}-webs".into();
        assert_matches!(check(&wanted), Err(Invalid::HostnameOnNode { length: 65, .. }));
        wanted.task.placement.constraints = vec![Constraint::new("node.hostname", false, &long)];
        assert_eq!(check(&wanted), Ok(()));
    }
}
