//! Runs each fuzz target on its seeds, as a normal test of the root package. This ensures that the
//! targets still compile, and that the seeds still pass input validation and reach the deeper code.

#[path = "targets/mod.rs"]
mod targets;

#[test]
fn every_fuzz_target_accepts_its_seeds() {
    for target in &targets::ALL {
        if target.needs_root && !rustix::process::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "the target {} needs root", target.name);
            println!("SKIP {}: needs root", target.name);
            continue;
        }
        for (number, seed) in (target.seeds)().iter().enumerate() {
            assert!((target.check)(seed), "the target {} refused its seed {number}", target.name);
        }
        (target.check)(&[]);
    }
}
