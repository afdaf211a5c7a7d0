//! Tries to decode a shim protocol datagram as each message type.
//!
//! Properties: a decoded message survives a round trip, and fits into a datagram. A configuration
//! is unchanged after it is split into pieces and joined again.

use std::fmt::Debug;

use skep_runtime::container::ExecSpec;
use skep_runtime::shim::protocol::{
    DATAGRAM_MAX, Failure, InitReport, ShimConfig, ShimReply, ShimRequest, ShimState, add_piece, pieces,
};

/// Inputs up to this size must survive a round trip unchanged. In longer ones, the encoder may
/// truncate the error text.
const UNCUT_BYTES_MAX: usize = 1000;

pub(super) fn check(input: &[u8]) -> bool {
    let mut joined = Vec::new();
    let ends: Vec<bool> = pieces(input).map(|piece| add_piece(&mut joined, &piece).unwrap()).collect();
    assert_eq!(joined, input);
    assert!(ends.iter().rev().enumerate().all(|(from_end, is_last)| *is_last == (from_end == 0)));
    let accepted = [
        round_trip(input, ShimRequest::decode, |request| request.encode()),
        round_trip(input, ShimReply::decode, ShimReply::encode),
        round_trip(input, InitReport::decode, InitReport::encode),
        check_json(input),
    ];
    accepted.contains(&true)
}

fn round_trip<T: Debug + PartialEq>(input: &[u8], decode: fn(&[u8]) -> Option<T>, encode: fn(&T) -> Vec<u8>) -> bool {
    let Some(message) = decode(input) else { return false };
    let datagram = encode(&message);
    assert!(datagram.len() <= DATAGRAM_MAX);
    let again = decode(&datagram).unwrap();
    assert!(again == message || input.len() > UNCUT_BYTES_MAX, "{message:?} became {again:?}");
    true
}

/// Checks that the JSON messages and JSON files survive a round trip.
fn check_json(input: &[u8]) -> bool {
    macro_rules! survives {
        ($kind:ty) => {
            serde_json::from_slice::<$kind>(input).is_ok_and(|value| {
                assert_eq!(serde_json::from_slice::<$kind>(&serde_json::to_vec(&value).unwrap()).unwrap(), value);
                true
            })
        };
    }
    [survives!(ShimConfig), survives!(ExecSpec), survives!(ShimState)].contains(&true)
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let failure = Failure { text: "find the program".to_owned(), code: Some(127) };
    let spec = ExecSpec { command: vec!["sh".to_owned()], env: vec!["A=b".to_owned()], ..ExecSpec::default() };
    let state = r#"{"shim":{"pid":1,"start_ticks":2},"init":{"pid":3,"start_ticks":4},"started_ms":5,"version":1}"#;
    let mut seeds = super::bytes_of(&["S", "K\x09\0\0\0", "A\x07", "W\x18\0\x50\0", "E\x0e", "P\x01\0\0\0", state]);
    seeds.extend([ShimReply::Failed(failure).encode(), serde_json::to_vec(&spec).unwrap()]);
    seeds
}
