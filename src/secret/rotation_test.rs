//! The steps of a rotation on real files.

use crate::RotationStep::{Check, Confirm, Finish, Prepare, Switch};
use crate::node_file::read_certificates;
use crate::{Authority, ClusterSecret, NodeFile, Rotation, RotationKind, RotationStep};
use openssl::stack::Stack;
use openssl::x509::store::X509StoreBuilder;
use openssl::x509::{X509, X509StoreContext};
use std::path::PathBuf;

const STEPS: [RotationStep; 5] = [Check, Prepare, Switch, Confirm, Finish];

pub(crate) struct TestNode {
    dir: tempfile::TempDir,
    /// The first secret.
    pub(crate) secret: ClusterSecret,
}

fn rotation(kind: RotationKind) -> Rotation {
    Rotation { kind, seed: ClusterSecret::generate().unwrap(), changes_roles: true }
}

impl TestNode {
    pub(crate) fn new() -> Self {
        Self::with(ClusterSecret::generate().unwrap())
    }

    fn with(secret: ClusterSecret) -> Self {
        let node = Self { dir: tempfile::tempdir().unwrap(), secret };
        let authority = Authority::derive(&node.secret, "main").unwrap();
        let hosts = ["10.0.0.1".to_owned(), "db.example.org".to_owned()];
        node.write("node.pem", &authority.issue(&hosts, 9, "").unwrap());
        node.write("ca.crt", &authority.certificate().unwrap());
        let text = format!(
            "# A node.\n# secret: {}\nscope: main\nrestapi:\n  # For changes.\n  authentication:\n    username: hathi\n    \
             password: old-api\n  certfile: {}\n  cafile: {}\nraft:\n  password: old-raft\npostgresql:\n  authentication:\n    \
             superuser:\n      username: boss\n      password: old-boss\n    rewind:\n      username: boss\n      password: old-boss\n    \
             replication:\n      username: copy\n      password: old-copy\n",
            node.secret.text("main"),
            node.path("node.pem").display(),
            node.path("ca.crt").display(),
        );
        node.write("main.yml", &text);
        node
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    pub(crate) fn file(&self) -> NodeFile {
        NodeFile::read(&self.path("main.yml")).unwrap()
    }

    fn take(&self, rotation: &Rotation, steps: &[RotationStep]) {
        for step in steps {
            self.file().rotate(rotation, *step).unwrap();
        }
    }

    pub(crate) fn rotate(&self, kind: RotationKind) {
        self.take(&rotation(kind), &STEPS);
    }

    fn trusted(&self) -> Vec<X509> {
        read_certificates(&self.path("ca.crt")).unwrap()
    }

    /// True if OpenSSL accepts what this node presents, with these authorities.
    fn is_accepted_by(&self, authorities: &[X509]) -> bool {
        let (mut store, mut chain) = (X509StoreBuilder::new().unwrap(), Stack::new().unwrap());
        authorities.iter().for_each(|one| store.add_cert(one.clone()).unwrap());
        let mut presented = self.file().certificates().unwrap();
        let own = presented.remove(0);
        presented.into_iter().for_each(|one| chain.push(one).unwrap());
        let mut context = X509StoreContext::new().unwrap();
        context.init(&store.build(), &own, &chain, |context| context.verify_cert()).unwrap()
    }

    /// True if `other` accepts this node's passwords, its certificate and one of its secrets.
    fn gets_into(&self, other: &Self) -> bool {
        let (own, its) = (self.file(), other.file());
        let is_accepted = |pointer: &str| {
            let section = its.document.pointer(pointer).unwrap();
            [&section["password"], &section["previous_password"]]
                .contains(&&own.document.pointer(pointer).unwrap()["password"])
        };
        is_accepted("/restapi/authentication")
            && is_accepted("/raft")
            && self.is_accepted_by(&other.trusted())
            && own.credentials().iter().any(|secret| its.credentials().contains(secret))
    }
}

/// The command is interrupted after each step of each node, and runs again from its beginning.
/// The nodes accept each other at every moment, and end with the same new secrets.
#[test]
fn nodes_accept_each_other_wherever_a_rotation_is_interrupted() {
    for kind in [RotationKind::Passwords, RotationKind::Secret] {
        for taken in 0..10 {
            let first = TestNode::new();
            let [second, removed] = [(); 2].map(|()| TestNode::with(first.secret.clone()));
            let (nodes, rotation) = ([&first, &second], rotation(kind));
            let run = || STEPS.into_iter().flat_map(|step| nodes.map(|node| (node, step)));
            for (node, step) in run().take(taken).chain(run()) {
                node.take(&rotation, &[step]);
                assert!(first.gets_into(&second) && second.gets_into(&first), "{taken} {step:?}");
            }
            let (file, is_secret) = (first.file(), kind == RotationKind::Secret);
            for gone in ["old-", "previous_password", "# rotation"] {
                assert!(!file.text.contains(gone), "{}", file.text);
            }
            assert!(
                file.text.starts_with("# A node.\n") && file.text.contains("  # For changes.\n")
            );
            assert_eq!(file.document["postgresql"], second.file().document["postgresql"]);
            let users = &file.document["postgresql"]["authentication"];
            assert_eq!(users["superuser"], users["rewind"], "one role has one password");
            assert_ne!(users["superuser"]["password"], users["replication"]["password"]);
            assert_eq!(file.secret != first.secret, is_secret);
            assert_eq!(removed.is_accepted_by(&first.trusted()), !is_secret);
            assert_eq!(file.hosts().unwrap(), ["db.example.org", "10.0.0.1"]);
        }
    }
}

#[test]
fn a_client_with_any_earlier_authority_accepts_the_node() {
    let node = TestNode::new();
    let mut of_clients = vec![node.trusted()];
    for _ in 0..3 {
        node.rotate(RotationKind::Secret);
        of_clients.push(node.trusted());
        assert!(
            of_clients.iter().all(|trusted| trusted.len() == 1 && node.is_accepted_by(trusted))
        );
    }
    assert!(!node.is_accepted_by(&TestNode::new().trusted()));
}

/// What another authority made is left alone.
#[test]
fn the_files_of_another_authority_stay() {
    let (node, other) = (TestNode::new(), TestNode::new());
    let read = |node: &TestNode| {
        ["node.pem", "ca.crt"].map(|name| std::fs::read(node.path(name)).unwrap())
    };
    for name in ["node.pem", "ca.crt"] {
        std::fs::copy(other.path(name), node.path(name)).unwrap();
    }
    // The store still has the files of the cluster's own authority.
    let of_store = TestNode::with(node.secret.clone());
    let [cert, cacert] = ["node.pem", "ca.crt"].map(|name| of_store.path(name));
    let keys = format!("raft:\n  cert: {}\n  cacert: {}\n", cert.display(), cacert.display());
    node.write("main.yml", &node.file().text.replace("raft:\n", &keys));
    node.rotate(RotationKind::Secret);
    assert_eq!(read(&node), read(&other));
    assert!(of_store.is_accepted_by(&of_store.trusted()));
    assert!(!TestNode::with(node.secret.clone()).is_accepted_by(&of_store.trusted()));
}

/// A step that is out of order or cannot work is refused, and changes nothing.
#[test]
fn a_refused_step_changes_nothing() {
    let (ours, theirs) = (rotation(RotationKind::Secret), rotation(RotationKind::Passwords));
    let edit =
        |node: &TestNode, old, new| node.write("main.yml", &node.file().text.replace(old, new));
    type Case<'a> = (&'a dyn Fn(&TestNode), RotationStep, &'a str);
    let cases: [Case<'_>; 7] = [
        (&|_| {}, Switch, "the step before"),
        (&|node| node.take(&ours, &[Prepare]), Finish, "the step before"),
        (&|node| node.take(&theirs, &[Prepare]), Switch, "the step before"),
        (&|node| node.take(&theirs, &[Prepare, Switch]), Check, "hathi ctl change-passwords"),
        (
            &|node| edit(node, "password: old-copy", "password_file: /p"),
            Check,
            "replication.password_file",
        ),
        (
            &|node| edit(node, "raft:\n", "raft:\n  previous_password: x\n"),
            Check,
            "raft.previous_password",
        ),
        (&|node| std::fs::remove_file(node.path("ca.crt")).unwrap(), Check, "ca.crt"),
    ];
    for (arrange, step, expected) in cases {
        let node = TestNode::new();
        arrange(&node);
        let state = || (node.file().text, node.dir.path().read_dir().unwrap().count());
        let before = state();
        let why = node.file().rotate(&ours, step).unwrap_err().0;
        assert!(why.contains(expected), "{why}");
        assert_eq!(state(), before);
    }
    let node = TestNode::new();
    node.take(&theirs, &[Prepare]);
    node.take(&ours, &STEPS);
    assert!(
        !node.file().text.contains(&theirs.store_password()),
        "one that was only prepared gives way"
    );
}
