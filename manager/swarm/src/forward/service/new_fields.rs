//! Refuses a request with a field that the swarm cannot honour yet. A leader of the last release would ignore it.

use http_body_util::Full;
use skep_proto::new_fields::NewFields;
use tonic::body::Body;

use super::super::error::{ForwardError, old_nodes};
use super::read_whole;
use skep_manager_state::feature;
use skep_manager_state::limits::REQUEST_BYTES_MAX;
use skep_manager_state::store::Store;

/// Returns the body of a call, unless it has one of `fields` while the swarm is below the newest level.
pub(super) async fn check(store: &Store, fields: Option<NewFields>, body: Body) -> Result<Body, ForwardError> {
    let Some(fields) = fields else { return Ok(body) };
    if store.levels().current.is_none_or(|level| level >= feature::NEWEST) {
        return Ok(body);
    }
    let bytes = read_whole(body, REQUEST_BYTES_MAX).await?;
    match fields.first_in_request(&bytes) {
        Some(field) => Err(ForwardError::NewField { field, nodes: old_nodes(&store.read()) }),
        None => Ok(Body::new(Full::new(bytes))),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;
    use skep_proto::model::{Cluster, FeatureLevel};
    use skep_proto::pb;

    use super::*;
    use crate::fixture::World;
    use skep_manager_state::feature::{NEWEST, OLDEST};
    use skep_manager_state::store::Change;

    /// Returns the store of a swarm whose second node runs the last release.
    fn store_at(feature_level: FeatureLevel) -> Store {
        let mut other = World::new(0);
        other.create_cluster(5);
        let cluster = Cluster::clone(other.state.cluster().unwrap());
        let mut world = World::new(2);
        world.apply(vec![Change::PutCluster(Box::new(Cluster { meta: Default::default(), feature_level, ..cluster }))]);
        world.edit_node(2, |node| {
            let description = &mut node.description;
            (description.hostname, description.engine_version) = ("old".to_owned(), "0.5.0".to_owned());
            description.reported_protocol.0 = OLDEST.0;
        });
        let (store, _) = Store::new();
        store.install(world.state);
        store
    }

    fn create_request(is_private: bool) -> Bytes {
        let ports = vec![pb::PortConfig { target: 80, is_private, ..Default::default() }];
        let spec = Some(Box::new(pb::ServiceSpec { ports, ..Default::default() }));
        let message = pb::CreateServiceRequest { spec, ..Default::default() }.encode_to_vec();
        [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat().into()
    }

    #[tokio::test]
    async fn new_field_is_refused_until_the_level_has_risen() {
        for (level, has_new_field, is_refused) in [(OLDEST, true, true), (OLDEST, false, false), (NEWEST, true, false)]
        {
            let request = create_request(has_new_field);
            let body = Body::new(Full::new(request.clone()));
            match check(&store_at(level), Some(NewFields::RELEASED_OF_CREATE), body).await {
                Ok(passed) => assert!(!is_refused && read_whole(passed, 1_000).await.unwrap() == request, "{level}"),
                Err(error) => {
                    let sentence = error.to_string();
                    assert!(is_refused && sentence.contains("is_private"), "{level}: {sentence}");
                    assert!(sentence.contains("not complete (old runs 0.5.0);"), "{sentence}");
                }
            }
        }
    }
}
