//! Describes chains and their hooks.

/// Hooks of the network stack.
pub(crate) const PREROUTING: u32 = 0;
pub(crate) const INPUT: u32 = 1;
pub(crate) const FORWARD: u32 = 2;
pub(crate) const OUTPUT: u32 = 3;
pub(crate) const POSTROUTING: u32 = 4;

/// Hooks of one device, in the family `netdev`.
pub(crate) const INGRESS: u32 = 0;
pub(crate) const EGRESS: u32 = 1;

/// Combinations of a chain type and a priority. The constants use the priority names from `nft`.
/// `RAW` runs before connection tracking.
pub(crate) const RAW: (&str, i32) = ("filter", -300);
pub(crate) const MANGLE: (&str, i32) = ("filter", -150);
pub(crate) const REROUTE: (&str, i32) = ("route", -150);
pub(crate) const DSTNAT: (&str, i32) = ("nat", -100);
pub(crate) const BEFORE_FILTER: (&str, i32) = ("filter", -1);
pub(crate) const FILTER: (&str, i32) = ("filter", 0);
pub(crate) const SRCNAT: (&str, i32) = ("nat", 100);

/// The netfilter hook at which the kernel runs a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChainHook {
    /// `filter`, `nat` or `route`.
    pub(super) kind: String,
    pub(crate) number: u32,
    /// Priority among the chains of the hook. Lower numbers run earlier.
    pub(super) priority: i32,
    /// The device to which the chain is attached. Used only in the family `netdev`.
    pub(super) device: Option<String>,
    /// Whether the chain accepts a packet if none of its rules matches.
    pub(super) accepts: bool,
}

impl ChainHook {
    pub(crate) fn new(number: u32, (kind, priority): (&str, i32)) -> Self {
        Self { kind: kind.to_owned(), number, priority, device: None, accepts: true }
    }

    pub(crate) fn on_device(self, device: &str) -> Self {
        Self { device: Some(device.to_owned()), ..self }
    }
}

/// A chain with its rules, in their order. `R` is the form in which the caller keeps a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain<R> {
    /// The hook, or `None` for a chain that runs only when another chain jumps to it.
    pub(crate) hook: Option<ChainHook>,
    pub(crate) rules: Vec<R>,
}

impl<R> Chain<R> {
    pub(crate) fn hooked(number: u32, kind: (&str, i32), rules: Vec<R>) -> Self {
        Self { hook: Some(ChainHook::new(number, kind)), rules }
    }

    pub(crate) const fn plain(rules: Vec<R>) -> Self {
        Self { hook: None, rules }
    }
}
