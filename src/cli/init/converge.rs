//! `hathi init` on a machine that has the node already. An option that is left out keeps its value. All refusals come
//! before the first change.

use super::plan::{EMBEDDED, with_port};
use super::report::WRITE;
use super::{
    InitArgs, database, floating_address, neighbours, questions, set_floating_address, sizing,
};
use anyhow::{Context, bail, ensure};
use hathi_config::{Address, python_text};
use hathi_ctl::console::shell_word;
use hathi_ctl::node_files;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::settings::FastFailoverMode;
use hathi_process::owner;
use hathi_secret::{NodeFile, Replacement};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The beginning of the comment that names the repository of `--from-backup`.
pub const RESTORED_LINE: &str = "# restored from: ";
const REPLACE_NODE: &str = "only a new node can have that: let one join, and then remove this one with `hathi ctl dcs remove`";

/// True if `hathi init` has finished its work on this file. A take-over is repeated until an agent has run.
pub fn is_set_up(file: &Path) -> bool {
    let section = &node_files::read(file)["postgresql"];
    let [data_dir, pgpass] = ["data_dir", "pgpass"].map(|key| section[key].as_str().map(Path::new));
    let is_unfinished = data_dir.zip(pgpass).is_some_and(|(data_dir, pgpass)| {
        data_dir != pgpass.with_extension("")
            && pgpass.with_extension("users").symlink_metadata().is_err()
    });
    file.symlink_metadata().is_ok() && !is_unfinished
}

pub async fn run(args: &InitArgs, file: &Path) -> anyhow::Result<()> {
    apply(args, file).await?;
    database::run(args, file, None).await?;
    args.report.print_unchanged(file);
    Ok(())
}

/// Compares the options with the node, and changes what can be changed while it runs.
pub async fn apply(args: &InitArgs, file: &Path) -> anyhow::Result<()> {
    let (report, shown) = (&args.report, file.display());
    let text = owner::read_to_string(file).with_context(|| shown.to_string())?;
    let document = hathi_config::parse_yaml(&shown.to_string(), &text)
        .map_err(|why| anyhow::anyhow!("{why}"))?;
    report.set_json_field("file", json!(shown.to_string()));
    report.set_json_field("backup", document["backup"]["repository"].clone());
    ensure!(
        args.witness == document["postgresql"].is_null(),
        "{shown}: exists already, for another kind of node; {REPLACE_NODE}"
    );
    check_cluster(args, &document, file)?;
    let own = check_node(args, &document)?;
    let name = file.file_stem().unwrap_or_default().display();
    let unit = format!("hathi{}@{name}", if args.witness { "-witness" } else { "" });
    let others =
        args.others.as_ref().map(|it| questions::parse_others(it, &own.host)).transpose()?;
    let partners = others.as_deref().map(|it| new_partners(&document, it, own.port)).transpose()?;
    if args.witness {
        report.print_line("A witness has no secret to compare; `hathi witness --check` tells whether the store accepts it.");
    } else {
        let node = NodeFile::parse(file, text)
            .context("a file exists already; move it away, or choose another --cluster")?;
        check_origin(args, &node)?;
        check_settings(args, &document, file)?;
        super::validation::validate_file(file, &["--ignore-listen-port", "--no-connect"])
            .context("nothing was changed")?;
        let present = document[EMBEDDED]["partner_addrs"].as_array().into_iter().flatten();
        let others = others.unwrap_or_else(|| {
            present.filter_map(|it| Some(Address::parse(it.as_str()?, None)?.host)).collect()
        });
        let floating =
            args.floating_address.as_deref().or(document[floating_address::KEY].as_str());
        let address = questions::parse_floating_address(
            floating.unwrap_or(questions::NONE),
            &own.host,
            &others,
        )?;
        // Root gives the router only an address that the operator has named.
        if args.floating_address.is_some() {
            set_floating_address::apply(report, file, address, args.start).await?;
        } else if node.tls_files().is_some() {
            report.run_as_owner("renew-certificate", file, &["--if-needed"])?;
        }
    }
    if let Some(partners) = partners.flatten() {
        let what = format!(
            "{shown}, with the partners {partners}. Only `hathi ctl dcs remove` removes a member."
        );
        report.change(WRITE, what, || write_partners(file, partners))?;
    }
    sizing::converge(args, file, &unit)?;
    if args.start {
        report.start_service(&unit)?;
        if args.floating_address.is_none() && floating_address::router_file(file).exists() {
            report.start_service(&floating_address::router_unit(file))?;
        }
    }
    Ok(())
}

/// Refuses an option that is given, and has another value than the present one.
fn check_same(
    option: &str,
    wanted: Option<impl Into<Value>>,
    present: impl Into<Value>,
    advice: &str,
) -> anyhow::Result<()> {
    let present = Some(present.into()).filter(|it| !it.is_null()).unwrap_or(questions::NONE.into());
    match wanted.map(Into::into) {
        Some(wanted) if wanted != present => {
            bail!("{option}: is {present} now, and not {wanted}; {advice}")
        }
        _ => Ok(()),
    }
}

/// Compares the options that are the same on all nodes with the document of this node, or of the member that it joins.
pub fn check_cluster(args: &InitArgs, document: &Value, file: &Path) -> anyhow::Result<()> {
    let ctl = format!("hathi ctl -c {}", shell_word(file.display()));
    check_same(
        "--cluster",
        args.cluster.clone(),
        python_text(&document["scope"]),
        "a cluster cannot be renamed",
    )?;
    check_same(
        "--citus-group",
        args.citus_group.map(|it| it.0),
        document["citus"]["group"].clone(),
        REPLACE_NODE,
    )?;
    ensure!(
        args.database.is_none() || document["citus"].is_null(),
        "--database: a Citus formation has one database, which citus.database names; leave the option out"
    );
    let (store, advice) = (
        super::join::store_of(document),
        format!("run `{ctl} dcs move` (docs/stores.md#change-the-store)"),
    );
    check_same(
        "--store",
        args.store.as_deref().map(questions::parse_store).transpose()?,
        store,
        &advice,
    )?;
    let present = &neighbours::with_local_file(document, file)[store]["hosts"];
    let present = present.as_str().map_or(present.clone(), |it| questions::split_list(it).into());
    let hosts = args.store_hosts.as_deref().map(questions::split_list);
    let advice = format!(
        "for other servers of that store, set {store}.hosts in NAME.local.yml; otherwise {advice}"
    );
    check_same("--store-hosts", hosts, present, &advice)?;
    if args.witness {
        return Ok(());
    }
    let word = |is_on| if is_on { "yes" } else { "no" };
    let tls = args.tls.as_ref().map(|it| questions::parse_yes_or_no("--tls", it)).transpose()?;
    check_same(
        "--tls",
        tls.map(word),
        word(document["restapi"]["certfile"].is_string()),
        "follow docs/security.md#turn-on-tls",
    )?;
    let advice = format!("run `{ctl} backup --repository REPOSITORY` on one member");
    check_same(
        "--backup",
        args.backup.backup.clone(),
        document["backup"]["repository"].clone(),
        &advice,
    )?;
    let tool = args.backup.backup.as_ref().and(args.backup.backup_tool.clone());
    check_same(
        "--backup-tool",
        tool,
        document["backup"]["tool"].clone(),
        &format!("{advice}, with --tool"),
    )
}

/// Compares the options that belong to this machine. Returns its address in the embedded store, or else that of its API.
fn check_node(args: &InitArgs, document: &Value) -> anyhow::Result<Address> {
    let [raft, api, postgres] =
        ["/raft/self_addr", "/restapi/connect_address", "/postgresql/connect_address"]
            .map(|key| Address::parse(document.pointer(key)?.as_str()?, None));
    let own = raft
        .clone()
        .or(api.clone())
        .context("a file exists already, and is not from `hathi init`; move it away")?;
    check_same(
        "--address",
        args.address.clone(),
        own.host.clone(),
        "follow docs/members.md#change-the-address-of-a-member",
    )?;
    check_same("--name", args.name.clone(), python_text(&document["name"]), REPLACE_NODE)?;
    for (option, wanted, present) in [
        ("--raft-port", args.raft_port, raft),
        ("--api-port", args.api_port, api),
        ("--postgres-port", args.postgres_port, postgres),
    ] {
        present.map_or(Ok(()), |it| check_same(option, wanted, it.port, REPLACE_NODE))?;
    }
    let path = |key: &str| document["postgresql"][key].as_str().map(Path::new);
    let real = |it: &Path| it.canonicalize().unwrap_or(it.to_owned()).display().to_string();
    let adopted = args.take_over.clone().flatten().filter(|it| it != Path::new("no"));
    for (option, wanted, present, advice) in [
        ("--bin-dir", &args.bin_dir, path("bin_dir"), "run `hathi ctl upgrade` (docs/upgrades.md)"),
        ("--directory", &args.directory, path("pgpass").and_then(Path::parent), REPLACE_NODE),
        ("--take-over", &adopted, path("data_dir"), "choose another --cluster for that server"),
    ] {
        present.map_or(Ok(()), |it| {
            check_same(option, wanted.as_deref().map(real), real(it), advice)
        })?;
    }
    Ok(own)
}

/// Checks that the node has the secret and the data that the options ask for.
fn check_origin(args: &InitArgs, node: &NodeFile) -> anyhow::Result<()> {
    ensure!(
        args.is_token() || args.secret_of(&node.cluster)?.is_none_or(|it| it == node.secret),
        "--secret-file: this node has another secret; put its line `# secret:` into that file, as is needed after `hathi ctl rotate-secret`"
    );
    let path =
        |key: &str| PathBuf::from(node.document["postgresql"][key].as_str().unwrap_or_default());
    ensure!(
        args.take_over != Some(None) || path("data_dir") != path("pgpass").with_extension(""),
        "--take-over: this node exists already, with data of its own; choose another --cluster for that server"
    );
    let Some(repository) = &args.backup.from_backup else { return Ok(()) };
    ensure!(
        node.text.contains(&format!("{RESTORED_LINE}{repository:?}\n"))
            && path("data_dir").exists(),
        "--from-backup: this node exists already; run `hathi ctl restore`, or move its file and its data away"
    );
    args.report.print_line(
        "This node was restored earlier, and is not restored again; `hathi ctl restore` does that.",
    );
    Ok(())
}

/// Accepts the options for the dynamic configuration if they describe the first one or the present one.
fn check_settings(args: &InitArgs, document: &Value, file: &Path) -> anyhow::Result<()> {
    let edit = format!("`hathi ctl -c {} edit-config`", shell_word(file.display()));
    let check = |settings: &Value| {
        let mode = settings.as_object().map(|it| ClusterSettings::of(it).fast_failover);
        check_same(
            "--fast-failover",
            args.fast_failover,
            mode == Some(FastFailoverMode::On),
            &format!("set fast_failover with {edit}"),
        )?;
        let lists = [settings, document].map(|it| it["postgresql"]["pg_hba"].as_array());
        let lines = lists.into_iter().flatten().flatten().filter_map(Value::as_str);
        let mut present = BTreeSet::from_iter(
            lines.filter_map(|it| it.split_once(" all all ")?.1.strip_suffix(" scram-sha-256")),
        );
        let Some(wanted) = args.clients.as_deref().map(questions::split_list) else {
            return Ok(());
        };
        let wanted = BTreeSet::from_iter(wanted.iter().map(String::as_str));
        // Such data have brought rules of their own.
        present.retain(|it| {
            wanted.contains(it) || args.take_over.is_none() && args.backup.from_backup.is_none()
        });
        check_same(
            "--clients",
            Some(json!(wanted)),
            json!(present),
            &format!("change postgresql.pg_hba with {edit}"),
        )
    };
    let data_dir = Path::new(document["postgresql"]["data_dir"].as_str().unwrap_or_default());
    let present = node_files::read(&data_dir.join("patroni.dynamic.json"));
    check(&document["bootstrap"]["dcs"])
        .or_else(|why| if present.is_null() { Err(why) } else { check(&present) })
}

/// Returns `raft.partner_addrs` for these nodes, if that is a change.
fn new_partners(document: &Value, others: &[String], port: u16) -> anyhow::Result<Option<Value>> {
    let Some(raft) = document.get(EMBEDDED) else { return Ok(None) };
    let wanted = BTreeSet::from_iter(others.iter().map(|host| with_port(host, port)));
    let present: BTreeSet<String> =
        serde_json::from_value(raft["partner_addrs"].clone()).unwrap_or_default();
    // A node that has begun the store alone is found by the others.
    if wanted == present || present.is_empty() {
        return Ok(None);
    }
    ensure!(
        !wanted.is_empty(),
        "--others: without a partner, this node could begin a second cluster; leave the option out"
    );
    Ok(Some(json!(wanted)))
}

fn write_partners(file: &Path, partners: Value) -> anyhow::Result<()> {
    let text = hathi_config::with_value(
        &owner::read_to_string(file)?,
        &[EMBEDDED],
        "partner_addrs",
        partners,
    );
    replace(file, &text.context("the file cannot be edited as YAML")?)
}

/// Replaces the file of a node with the rights of its owner.
pub fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        Replacement::stage(file, text).and_then(Replacement::commit).map_err(std::io::Error::other)
    };
    Ok(owner::act_as_owner_of(file, write)?)
}
