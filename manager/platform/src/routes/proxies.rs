//! Translates the settings for proxies in front of the edges between their stored form and the API.
//!
//! In a request, an absent field means "unchanged". The stored form leaves defaults out.

use skep_proto::pb;

/// Returns the meaning of an absent `only_client_headers`. Proxies that were trusted before this field
/// existed keep all their headers.
fn implies_only_client_headers(settings: &pb::EdgeSettings) -> bool {
    settings.trusted_proxies.is_empty()
}

/// Returns stored settings with all their fields.
pub(super) fn shown(mut settings: pb::EdgeSettings) -> pb::EdgeSettings {
    let implied = implies_only_client_headers(&settings);
    settings.only_client_headers.get_or_insert(implied);
    settings.proxy_senders.get_or_insert_default();
    settings
}

/// Returns the settings that a request makes of the stored ones.
pub(super) fn stored(request: pb::EdgeSettings, earlier: pb::EdgeSettings) -> pb::EdgeSettings {
    let earlier = shown(earlier);
    let implied = implies_only_client_headers(&request);
    pb::EdgeSettings {
        only_client_headers: request.only_client_headers.or(earlier.only_client_headers).filter(|it| *it != implied),
        proxy_senders: request.proxy_senders.or(earlier.proxy_senders).filter(|it| !it.networks.is_empty()),
        ..request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trusting(proxies: &str, only_client_headers: Option<bool>) -> pb::EdgeSettings {
        let trusted_proxies = proxies.split_whitespace().map(str::to_owned).collect();
        pb::EdgeSettings { trusted_proxies, only_client_headers, ..Default::default() }
    }

    #[test]
    fn only_the_first_proxy_of_a_swarm_gets_the_strict_default() {
        for (earlier, request, expected) in [
            (trusting("", None), trusting("::1", None), Some(true)),
            (trusting("", None), trusting("::1", Some(false)), None),
            (trusting("::1", None), trusting("::1 ::2", None), None),
            (trusting("::1", Some(true)), trusting("::2", None), Some(true)),
            (trusting("", Some(false)), trusting("::1", None), None),
        ] {
            assert_eq!(stored(request, earlier.clone()).only_client_headers, expected, "{earlier:?}");
        }
    }

    #[test]
    fn client_that_does_not_know_the_senders_keeps_them() {
        let proxy_senders = Some(pb::ProxySenders { networks: vec!["::1".to_owned()] });
        let earlier = pb::EdgeSettings { proxy_senders, ..Default::default() };
        assert_eq!(stored(pb::EdgeSettings::default(), earlier.clone()), earlier);
    }

    #[test]
    fn shown_defaults_are_not_stored_when_they_return() {
        for settings in [trusting("", None), trusting("::1", None)] {
            let request = shown(settings.clone());
            assert_eq!(stored(request, settings.clone()), settings);
        }
    }
}
