//! Creates a random name for a service if the user gives none. The name consists of an adjective, a
//! noun and a number.

/// Adjectives for names.
const ADJECTIVES: [&str; 64] = [
    "amber", "ample", "autumn", "azure", "bold", "brave", "breezy", "bright", "brisk", "calm", "candid", "cheery",
    "clever", "cosy", "crisp", "daring", "dawn", "deft", "eager", "early", "fair", "fleet", "fond", "frosty", "gentle",
    "gilded", "glad", "golden", "hardy", "hazel", "honest", "humble", "jolly", "keen", "kind", "lively", "loyal",
    "lucid", "lucky", "mellow", "merry", "mild", "misty", "modest", "neat", "nimble", "noble", "patient", "placid",
    "plucky", "proud", "quick", "quiet", "rustic", "sage", "serene", "silver", "steady", "sunny", "tidy", "velvet",
    "vivid", "warm", "witty",
];

/// Nouns for names: plants, animals and things that are found near a beehive.
const NOUNS: [&str; 64] = [
    "acacia",
    "alder",
    "apiary",
    "aster",
    "badger",
    "barley",
    "basil",
    "beech",
    "birch",
    "borage",
    "bramble",
    "brook",
    "bumblebee",
    "burrow",
    "cedar",
    "chestnut",
    "clover",
    "comb",
    "cowslip",
    "daisy",
    "dandelion",
    "drone",
    "elder",
    "fennel",
    "fern",
    "finch",
    "forager",
    "foxglove",
    "garden",
    "hawthorn",
    "hazelnut",
    "heather",
    "hedge",
    "honey",
    "hornbeam",
    "ivy",
    "juniper",
    "keeper",
    "larch",
    "lavender",
    "linden",
    "lupin",
    "mallow",
    "maple",
    "marjoram",
    "meadow",
    "nectar",
    "orchard",
    "pasture",
    "pollen",
    "poppy",
    "primrose",
    "propolis",
    "rosemary",
    "rowan",
    "sorrel",
    "sparrow",
    "thistle",
    "thyme",
    "valley",
    "violet",
    "wax",
    "willow",
    "yarrow",
];

/// Builds a name from random bits. The words make the name easy to remember, and the number makes
/// it nearly unique.
pub(crate) fn name(bits: u128) -> String {
    let pick = |words: &[&'static str; 64], shift: u32| {
        let index = usize::try_from((bits >> shift) % 64).expect("below the number of words");
        words[index]
    };
    let end = (bits >> 32) % 10_000;
    format!("{}_{}_{end}", pick(&ADJECTIVES, 0), pick(&NOUNS, 16))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use skep_proto::model::ServiceName;

    use super::*;

    proptest! {
        #[test]
        fn every_generated_name_is_a_valid_service_name(bits: u128) {
            prop_assert!(ServiceName::new(name(bits)).is_ok());
        }
    }

    #[test]
    fn words_for_generated_service_names_are_unique() {
        let words: BTreeSet<&str> = ADJECTIVES.into_iter().chain(NOUNS).collect();
        assert_eq!(words.len(), 128);
    }
}
