//! The headers that managers send each other. One header identifies the original caller of a
//! request. The other header says that the called manager is not the leader.

use http::{HeaderMap, HeaderName, HeaderValue, Response};
use skep_proto::certificate::{role_of_ou, role_ou};
use skep_proto::model::NodeRole;
use tonic::Status;
use tonic::body::Body;

use super::error::ForwardError;
use skep_manager_state::caller::{Caller, CallerError, CertifiedNode, ForwardedBy, PeerAddress};
use skep_manager_state::store::State;

/// Header that identifies the original caller of a forwarded request. Only managers may set it.
pub const CALLER: HeaderName = HeaderName::from_static("skep-caller");
/// Response header that declines a forwarded call: the manager is not the leader and did not
/// execute the call. The value is the leader's Raft id, or 0 if the leader is unknown.
pub const NOT_LEADING: HeaderName = HeaderName::from_static("skep-not-leading");

/// Value of the caller header for a caller without a certificate.
const ANONYMOUS: &str = "anonymous";
/// Value of the caller header for a caller on the local socket of the forwarding manager.
const LOCAL: &str = "local";
/// Prefix in the caller header for a node whose certificate has expired.
const EXPIRED: &str = "lapsed";
/// Placeholder for a missing address.
const NO_ADDRESS: &str = "-";

/// The original caller of a request, and the manager that forwarded it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestOrigin {
    /// The original caller.
    pub caller: Caller,
    /// The address of the caller.
    pub peer: Option<PeerAddress>,
    /// The manager that forwarded the request.
    pub via: Option<CertifiedNode>,
}

impl RequestOrigin {
    /// Returns the origin of a request, and removes the caller header. The header is trusted only
    /// if the sender has a manager certificate. Otherwise the sender is treated as the original
    /// caller. [`RequestOrigin::admit`] checks later whether the forwarding manager is in the
    /// cluster state.
    ///
    /// # Errors
    /// If a manager sent a header that this version of Skep cannot read. If the header were
    /// ignored, the call would get the rights of that manager.
    pub fn of(caller: Caller, peer: Option<PeerAddress>, headers: &mut HeaderMap) -> Result<Self, ForwardError> {
        let written = headers.remove(&CALLER);
        match (caller, written) {
            (Caller::Node(via), Some(written)) if via.role == NodeRole::Manager => {
                let (caller, peer) = parse(&written).ok_or(ForwardError::CallerHeader { by: via.node })?;
                Ok(Self { caller, peer, via: Some(via) })
            }
            _ => Ok(Self { caller, peer, via: None }),
        }
    }

    /// Returns whether another manager forwarded the request.
    #[must_use]
    pub(crate) fn is_forwarded(&self) -> bool {
        self.via.is_some()
    }

    /// Checks that the sender of a forwarded request is still a manager.
    ///
    /// # Errors
    /// If the sender is not a manager of this cluster in the current state.
    pub fn admit(&self, state: &State) -> Result<(), CallerError> {
        self.via.map_or(Ok(()), |via| Caller::Node(via).require_manager(state))
    }

    /// Returns the header value that tells the leader who the original caller is.
    ///
    /// # Panics
    /// This cannot happen, because ids, roles and addresses are plain ASCII.
    #[must_use]
    pub fn header(&self) -> HeaderValue {
        let who = match self.caller {
            Caller::Local => LOCAL.to_owned(),
            Caller::Anonymous => ANONYMOUS.to_owned(),
            Caller::Node(identity) => identity_words(identity),
            Caller::Expired(identity) => format!("{EXPIRED} {}", identity_words(identity)),
        };
        let place = self.peer.map_or_else(|| NO_ADDRESS.to_owned(), |peer| peer.0.to_string());
        HeaderValue::try_from(format!("{place} {who}")).expect("ids, roles and addresses are plain ASCII")
    }

    /// Stores the caller in the request extensions, where the gRPC services read it.
    pub fn write_to(&self, extensions: &mut http::Extensions) {
        extensions.insert(self.caller);
        extensions.remove::<PeerAddress>();
        self.peer.map(|peer| extensions.insert(peer));
        self.via.map(|via| extensions.insert(ForwardedBy(via.node)));
    }
}

fn identity_words(CertifiedNode { node, role, cluster, key }: CertifiedNode) -> String {
    format!("{node} {} {cluster} {key}", role_ou(role))
}

fn parse(written: &HeaderValue) -> Option<(Caller, Option<PeerAddress>)> {
    let words: Vec<&str> = written.to_str().ok()?.split(' ').collect();
    let (place, who) = words.split_first()?;
    let peer = if *place == NO_ADDRESS { None } else { Some(PeerAddress(place.parse().ok()?)) };
    let caller = match *who {
        [LOCAL] => Caller::Local,
        [ANONYMOUS] => Caller::Anonymous,
        [EXPIRED, ref identity @ ..] => Caller::Expired(parse_identity(identity)?),
        ref identity => Caller::Node(parse_identity(identity)?),
    };
    Some((caller, peer))
}

fn parse_identity(words: &[&str]) -> Option<CertifiedNode> {
    let [node, role, cluster, key] = words else { return None };
    Some(CertifiedNode {
        node: node.parse().ok()?,
        role: role_of_ou(role)?,
        cluster: cluster.parse().ok()?,
        key: key.parse().ok()?,
    })
}

/// Converts an error into a response. If the forwarding manager may retry the call, a header in the
/// response says so.
pub(super) fn refusal(error: ForwardError) -> Response<Body> {
    let elsewhere = match &error {
        ForwardError::NotLeading { leader } => Some(HeaderValue::from(*leader)),
        _ => None,
    };
    let mut response = Status::from(error).into_http();
    elsewhere.map(|leader| response.headers_mut().insert(NOT_LEADING, leader));
    response
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{ClusterId, KeyFingerprint, NodeId};

    use super::*;

    fn node(role: NodeRole) -> Caller {
        Caller::Node(identity(role))
    }

    fn identity(role: NodeRole) -> CertifiedNode {
        CertifiedNode { node: NodeId::new(7), role, cluster: ClusterId::new(9), key: KeyFingerprint::of_spki(b"key") }
    }

    fn read_origin(by: Caller, written: Option<HeaderValue>) -> Result<(RequestOrigin, HeaderMap), ForwardError> {
        let mut headers = HeaderMap::new();
        written.map(|value| headers.insert(CALLER, value));
        RequestOrigin::of(by, None, &mut headers).map(|origin| (origin, headers))
    }

    #[test]
    fn caller_identity_survives_a_round_trip_through_a_header() {
        let place = Some(PeerAddress("10.0.0.9:4711".parse().unwrap()));
        let lapsed = Caller::Expired(identity(NodeRole::Manager));
        for caller in [Caller::Local, Caller::Anonymous, lapsed, node(NodeRole::Worker), node(NodeRole::Manager)] {
            for peer in [None, place] {
                let sent = RequestOrigin { caller, peer, via: None };
                let (came, headers) = read_origin(node(NodeRole::Manager), Some(sent.header())).unwrap();
                assert_eq!((came.caller, came.peer), (caller, peer));
                assert!(came.is_forwarded() && headers.is_empty());
            }
        }
    }

    #[test]
    fn caller_header_is_accepted_only_from_managers() {
        let forged = RequestOrigin { caller: Caller::Local, peer: None, via: None }.header();
        for by in [Caller::Anonymous, Caller::Local, node(NodeRole::Worker)] {
            let (came, headers) = read_origin(by, Some(forged.clone())).unwrap();
            assert_eq!(came, RequestOrigin { caller: by, peer: None, via: None });
            assert!(headers.is_empty());
        }
    }

    #[test]
    fn malformed_caller_header_is_refused() {
        for text in ["", "-", "local", "- root", "x local", "- 1 swarm-manager", "- x swarm-worker y", "- local x"] {
            let written = HeaderValue::from_str(text).unwrap();
            let refused = read_origin(node(NodeRole::Manager), Some(written));
            assert!(matches!(refused, Err(ForwardError::CallerHeader { .. })), "{text:?}");
        }
    }
}
