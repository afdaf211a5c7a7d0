//! Tests what users see of snapshots that are too costly for their pace.

use super::*;

#[test]
fn costly_snapshots_show_their_progress_their_pace_and_the_real_loss() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(3, 0);
    let manager = &swarm.machines[0];
    swarm.machines.iter().for_each(|machine| machine.import_busybox("tools"));
    let deploy = |schedule: &str| {
        // One snapshot each minute may take 12 seconds.
        let command = "until [ -e /d/go ]; do sleep 0.1; done; sleep 13; busybox tar -C /d -c .";
        let text = format!(
            "x-skep: {{recover_after: 5m}}\nservices:\n  db: {{image: tools, command: [sh, -c, {DATABASE:?}], \
             stop_grace_period: 1ms, volumes: ['data:/d'], deploy: {{update_config: {{monitor: 1ms}}}}}}\n\
             volumes: {{data: {{x-skep: {{backup: {{tar_command: {command:?}, {schedule}}}}}}}}}\n"
        );
        fs::write(manager.scratch("compose.yaml"), text).unwrap();
        let result = skep(manager, &format!("stack deploy -c {} shop", manager.scratch("compose.yaml").display()));
        assert_eq!(result.code, 0, "{result:?}");
        result.err
    };
    let listed = || manager.column(&["volume", "ls", "--cluster"], "{{.LastSnapshot}}; {{.Pace}}").concat();
    wait_for("the target", SOON, || skep(manager, "backup-target ls").out.find("nodes"));
    assert_has(&deploy(""), "without about a minute of writes");
    wait_for("the first record", SOON, || listed().find("every minute"));
    skep(manager, "volume snapshot create -d shop_data").ok();
    wait_for_value("the first snapshot", "the first one has read 0B; every minute", listed);
    skep(manager, "exec shop_db busybox touch /d/go").ok();
    (0..3).for_each(|_| drop(snapshot(manager, "shop_data")));

    assert_has(&listed(), " minutes, because each snapshot takes ");
    let problems = skep(manager, "problems").out;
    assert_eq!(problems.matches("WARNING: A recovery of volume shop_data").count(), 1, "{problems}");
    assert_has(&deploy(""), "without MORE than a minute of writes: it loses up to ");
    assert!(!deploy("").contains("of writes"));
    let advice = problems.split("{backup: {").nth(1).and_then(|rest| rest.split('}').next()).expect(&problems);
    deploy(advice);
    assert_has(&listed(), "; @every ");
    assert!(!skep(manager, "problems -q").out.contains("pace/"));
}
