//! The guard alone, without PostgreSQL: it locks its pages in memory, sleeps, and acts in time.

use hathi_dcs::boottime;
use hathi_guard::GuardClient;
use hathi_model::ports::Fence;
use hathi_postgres::PostgresSettings;
use hathi_postgres::spawn;
use hathi_process::ProcessId;
use hathi_process::{kill, stat};
use hathi_test_support::process::ends_with_its_parent;
use hathi_test_support::wait;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Held by each test with a client, because [`own_page`] finds the only one of this process.
static ONE_CLIENT: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A guard without an agent, which ends after ten seconds. That is long enough for the test.
struct Alone(Child);

impl Drop for Alone {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Alone {
    /// Starts a guard as an ordinary user who may lock this many kilobytes; `None`: as the user of the test.
    fn start(dir: &Path, limit_kb: Option<u32>) -> Self {
        let hathi = dir.join("hathi");
        let page = dir.join(format!("state-{limit_kb:?}"));
        let drop_rights = if rustix::process::geteuid().is_root() {
            "setpriv --reuid=65534 --regid=65534 --clear-groups"
        } else {
            ""
        };
        let (hathi, page) = (hathi.display(), page.display());
        let script = match limit_kb {
            Some(kb) => format!("ulimit -l {kb} && exec {drop_rights} {hathi} guard '{page}'"),
            None => format!("exec {hathi} guard '{page}'"),
        };
        let mut command = Command::new("sh");
        command.args(["-c", &script]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        Self(command.spawn().unwrap())
    }

    /// Kilobytes that are locked, and that are in memory.
    async fn locked(&self) -> (u64, u64) {
        let status = format!("/proc/{}/status", self.0.id());
        wait::until("the guard's memory is locked", || async {
            let text = std::fs::read_to_string(&status).map_err(|why| why.to_string())?;
            let field = |name: &str| -> u64 {
                let line = text.lines().find_map(|line| line.strip_prefix(name));
                line.and_then(|rest| {
                    rest.trim_matches([':', '\t', ' ']).split(' ').next()?.parse().ok()
                })
                .unwrap_or(0)
            };
            let (locked, resident) = (field("VmLck"), field("VmRSS"));
            if text.starts_with("Name:\tlease-guard") && locked > 0 {
                Ok((locked, resident))
            } else {
                Err(format!("{locked} kB of {resident} kB"))
            }
        })
        .await
        .unwrap_or_else(|why| panic!("{why}"))
    }

    /// The guard's whole output, which has at least this many lines.
    fn said(mut self, lines: usize) -> String {
        let mut said = String::new();
        let mut output = BufReader::new(self.0.stderr.take().unwrap());
        for _ in 0..lines {
            output.read_line(&mut said).unwrap();
        }
        let _ = self.0.kill();
        output.read_to_string(&mut said).unwrap();
        said
    }
}

fn open_dir() -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    dir
}

/// With the right to lock memory, pages that the guard uses later are locked too, and locking does not load
/// the rest of the program.
#[tokio::test]
async fn the_guard_stays_in_memory() {
    let dir = open_dir();
    hathi_test_support::program::copy(Path::new(crate::hathi()), dir.path());
    let guard = Alone::start(dir.path(), None);
    let (_, resident) = guard.locked().await;
    println!("{resident} kB resident with the right to lock");
    assert!(resident < 32 * 1024, "{resident} kB");
    assert_eq!(guard.said(0), "");
}

/// If the limit for locked memory is too small, the guard locks what it may, reports it in one line, and works.
#[tokio::test]
async fn the_guard_locks_what_it_may() {
    let dir = open_dir();
    hathi_test_support::program::copy(Path::new(crate::hathi()), dir.path());
    let guard = Alone::start(dir.path(), Some(64));
    let (locked, _) = guard.locked().await;
    assert!((1..=64).contains(&locked), "{locked} kB");
    let said = guard.said(1);
    assert!(said.contains("RLIMIT_MEMLOCK") && said.lines().count() == 1, "{said}");
}

/// The guard sleeps for longer than until any of these deadlines, so it acts in time only if it is woken.
/// When it is not needed any more it ends, and leaves nothing behind.
#[tokio::test(flavor = "multi_thread")]
async fn a_sleeping_guard_is_woken_in_time() {
    let _only = ONE_CLIENT.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let program = Path::new(crate::hathi());
    let client = GuardClient::start_program(program, dir.path()).unwrap();
    let page = own_page();

    type Deadlines = &'static [u64];
    let table: [(&str, Deadlines); 3] = [
        ("armed for the first time", &[300]),
        ("moved to an earlier moment", &[60_000, 300]),
        ("prolonged, and then not any more", &[2_000, 2_500, 3_000]),
    ];
    for (what, deadlines) in table {
        client.disarm();
        let mut postmaster = Command::new("sleep").arg("600").stdin(Stdio::null()).spawn().unwrap();
        client.postmaster(ProcessId::of(postmaster.id().cast_signed()));
        let guard = guard_of(&page).expect("the guard");
        wait::until("the guard sleeps", || async move {
            let state = stat(guard).map(|stat| stat.state);
            if state == Some('S') { Ok(()) } else { Err(format!("it is {state:?}")) }
        })
        .await
        .unwrap();
        let armed = boottime();
        for ms in deadlines {
            client.protect_until(armed.plus(*ms));
        }
        let last = deadlines.last().copied().unwrap();
        let status = tokio::time::timeout(
            // Unless it is woken, it sleeps for a minute.
            Duration::from_secs(40),
            tokio::task::spawn_blocking(move || postmaster.wait()),
        )
        .await
        .unwrap_or_else(|_| panic!("{what}: not stopped"));
        assert!(!status.unwrap().unwrap().success(), "{what}");
        let took = boottime().since(armed);
        assert!(took >= last, "{what}: stopped after {took} ms, {last} were allowed");
    }
    end(client, &page);
}

/// A log that is closed or full delays no signal, also to a server that ignores the first one. The guard outlives that,
/// and does its work again.
#[tokio::test(flavor = "multi_thread")]
async fn the_guard_needs_no_log() {
    use rustix::fs::{Mode, OFlags};
    let _only = ONE_CLIENT.lock().await;
    for is_full in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (log, program) = (dir.path().join("log"), dir.path().join("program"));
        assert!(Command::new("mkfifo").arg(&log).status().unwrap().success());
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let reader = rustix::fs::open(&log, flags, Mode::empty()).unwrap();
        let script = format!("#!/bin/sh\nexec '{}' \"$@\" 2>'{}'\n", crate::hathi(), log.display());
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
        let client = GuardClient::start_program(&program, dir.path()).unwrap();
        let page = own_page();
        let guard = guard_of(&page);
        while rustix::io::write(&reader, &[0]).is_ok() {}
        let _reader = is_full.then_some(reader);
        for _ in 0..2 {
            client.disarm();
            let mut server =
                Command::new("sh").args(["-c", "trap '' QUIT; sleep 600 & wait"]).spawn().unwrap();
            let id = ProcessId::of(server.id().cast_signed()).unwrap();
            let backend = wait::until("a backend", || async move {
                hathi_process::children(id.pid).pop().ok_or_else(|| "none".to_owned())
            })
            .await
            .unwrap();
            client.postmaster(Some(id));
            client.protect_until(boottime().plus(50));
            let ended = wait::until("the end of both", || async move {
                id.alive().or(backend.alive()).map_or(Ok(()), |stat| Err(format!("{stat:?}")))
            })
            .await;
            [id, backend].into_iter().for_each(|it| kill(it, rustix::process::Signal::KILL));
            server.wait().unwrap();
            ended.unwrap_or_else(|why| panic!("full: {is_full}: {why}"));
        }
        assert_eq!(guard_of(&page), guard, "full: {is_full}");
        end(client, &page);
    }
}

/// If the postmaster's parent is killed during a lease, the kernel stops the server, whatever the server is.
/// Without a lease, on a standby and in a pause, the server goes on.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_ends_with_its_parent_only_during_a_lease() {
    let _only = ONE_CLIENT.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let program = Path::new(crate::hathi());
    let client = GuardClient::start_program(program, dir.path()).unwrap();
    let page = own_page();
    let mut settings = PostgresSettings::new("m", "s", dir.path(), 1);
    settings.bin_dir = Some(dir.path().to_owned());
    let server = dir.path().join("postgres");
    std::fs::write(&server, "#!/bin/sh\nexec sleep 600\n").unwrap();
    std::fs::set_permissions(&server, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();

    for (what, leases, survives) in [
        ("never armed", &[][..], true),
        ("a leader", &[true], false),
        ("a pause begins", &[true, false], true),
        ("a pause ends", &[true, false, true], false),
    ] {
        client.disarm();
        let parent = client.parent();
        let server = spawn::postmaster(&settings, &Default::default(), &[], &parent).unwrap();
        for leased in leases {
            if *leased {
                client.protect_until(boottime().plus(600_000));
            } else {
                client.disarm();
            }
        }
        let armed = leases.last().copied().unwrap_or(false);
        wait::until("the parent knows it", || async move {
            if ends_with_its_parent(server.pid.cast_unsigned()) == armed {
                Ok(())
            } else {
                Err(what.to_owned())
            }
        })
        .await
        .unwrap();
        let parent = ProcessId::of(server.alive().unwrap().parent).unwrap();
        kill(parent, rustix::process::Signal::KILL);
        // The kernel sends the signal before the parent is a zombie.
        let is_gone = |process: ProcessId| {
            move || async move {
                if process.alive().is_none() { Ok(()) } else { Err("it lives".to_owned()) }
            }
        };
        wait::until("the parent's end", is_gone(parent)).await.unwrap();
        if survives {
            let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid)).unwrap();
            let mut pending = status.lines().filter(|line| line.contains("Pnd:"));
            assert!(pending.all(|line| line.ends_with(&"0".repeat(16))), "{what}: {status}");
            assert!(server.alive().is_some(), "{what}");
            kill(server, rustix::process::Signal::KILL);
        }
        let ended = wait::until("the server's end", is_gone(server)).await;
        ended.unwrap_or_else(|why| panic!("{what}: {why}"));
    }
    end(client, &page);
}

/// Ends the guard and removes what it shares with this process. This process is its agent and continues, so
/// the guard would not end by itself.
fn end(client: std::sync::Arc<GuardClient>, page: &str) {
    let guard = guard_of(page).and_then(ProcessId::of).expect("the guard");
    drop(client);
    kill(guard, rustix::process::Signal::KILL);
    for end in ["", ".agent", ".guard"] {
        std::fs::remove_file(format!("{page}{end}")).unwrap();
    }
}

/// The shared memory of this process and its guard.
fn own_page() -> String {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    let mut files = maps.lines().filter_map(|line| Some(&line[line.find("/dev/shm/hathi-")?..]));
    files.next().expect("it is mapped").to_owned()
}

/// The guard that uses this shared memory. A child of this process maps it, too, until it runs its own program.
fn guard_of(page: &str) -> Option<i32> {
    let pids = std::fs::read_dir("/proc").unwrap().flatten();
    let mut pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.find(|pid| {
        let read =
            |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        read("comm") == "lease-guard\n" && read("maps").contains(page)
    })
}
