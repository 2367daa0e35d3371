//! Root's commands on a node from `hathi init`, whose files belong to `postgres`.

use super::machines::Machines;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_acts_as_postgres_on_a_node() {
    let mut machines = Machines::new();
    machines.boot(1);
    let prints = async |line: &str, words: &str| {
        let text = machines.run(1, line).await;
        assert!(text.contains(words), "{line}: {text}");
        text
    };
    let init = "hathi init --yes --address 10.0.0.1 --bin-dir /usr/lib/postgresql/15/bin";
    machines.run(1, &format!("{init} --start")).await;
    let modes = "postgres:postgres 600\npostgres:postgres 600\npostgres:postgres 644\n";
    prints("stat -Lc '%U:%G %a' /etc/hathi/main.{yml,node.pem,ca.crt}", modes).await;
    prints("stat -c '%U:%G %a' /etc/hathi", "root:root 755").await;
    machines.shows(1, "hathi ctl list", "Leader | running").await;
    assert_eq!(machines.run(1, "find /var/lib/postgresql -maxdepth 1 ! -user postgres").await, "");

    let doctor = prints("hathi ctl doctor --all || true", "/etc/hathi/main.yml").await;
    assert!(!doctor.contains("rights to write are not checked"), "{doctor}");
    let renew =
        "hathi renew-certificate /etc/hathi/main.yml && stat -Lc %U /etc/hathi/main.node.pem";
    prints(renew, "are reloading.\npostgres\n").await;

    // The operator's own files, which postgres may not read.
    let edit = "hathi ctl edit-config --force";
    prints(&format!("echo 'loop_wait: 3' >change.yml; {edit} --apply change.yml"), "+loop_wait: 3")
        .await;
    prints(&format!("{edit} --apply <(echo 'loop_wait: 1')"), "+loop_wait: 1").await;
    prints(&format!("EDITOR=\"sh -c 'id -un'\" {edit}"), "postgres\n").await;
    let denied = "permission denied to the user postgres";
    let link = "runuser -u postgres -- ln -s /root/change.yml /tmp/planted.yml";
    prints(&format!("(cd /; {link}); {edit} --apply /tmp/planted.yml # exit status 1"), denied)
        .await;
    prints("hathi ctl dcs save main.json # exit status 1", denied).await;
    prints("hathi ctl dcs save - >main.json; hathi ctl dcs restore --force main.json", "Restored")
        .await;

    // The user postgres cannot create a file in /etc/hathi, and the command says what root has to do.
    let renew = "hathi renew-certificate /etc/hathi/main.yml";
    let refused = format!("rm /etc/hathi/main.node.pem; {renew} # exit status 1");
    let refused = prints(&refused, "the user postgres cannot create it").await;
    assert_eq!(refused.lines().count(), 1, "{refused}");
    prints(&format!("{}; {renew}", refused.trim().rsplit(": ").next().unwrap()), "reloading").await;

    // The witness's unit meets a file that is not root's.
    let package =
        |name: &str| std::fs::read_to_string(crate::checkout().join("docker").join(name)).unwrap();
    let unit = package("systemd/hathi-witness@.service");
    let check = unit.lines().find_map(|line| line.strip_prefix("ExecStartPre=+")).unwrap();
    let check = |name: &str| check.replace("%i", name).replace("%%", "%").replace("$$", "$");
    prints(&format!("{} # exit status 1", check("main")), "must belong to root").await;
    machines.run(1, &format!("touch /etc/hathi/witness.yml; {}", check("witness"))).await;
}
