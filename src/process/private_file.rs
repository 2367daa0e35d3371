//! Opens files that no other user may read or change, in directories where other users can create names.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Opens a regular file that belongs to this user and has no permission for others. Follows no link, and checks the
/// open descriptor. `options` must not truncate, because that would happen before the check.
///
/// # Errors
/// `PermissionDenied` with what is wrong, if the file is not private; else the error of the system.
pub fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    // Without O_NONBLOCK the call would wait for the other end of a named pipe.
    let opened = options.mode(0o600).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    let metadata = match &opened {
        Ok(file) => Some(file.metadata()?),
        Err(_) => std::fs::symlink_metadata(path).ok(),
    };
    match metadata.as_ref().and_then(why_not_private) {
        Some(why) => Err(io::Error::new(io::ErrorKind::PermissionDenied, why)),
        None => opened,
    }
}

fn why_not_private(metadata: &Metadata) -> Option<String> {
    let (owner, mode) = (metadata.uid(), metadata.mode() & 0o777);
    if owner != rustix::process::geteuid().as_raw() {
        Some(format!("it belongs to the user with id {owner}; remove it"))
    } else if !metadata.is_file() || metadata.nlink() > 1 {
        Some("it is a link, or not a regular file; remove it".to_owned())
    } else if mode & 0o077 != 0 {
        Some(format!("its mode is {mode:04o}; set it to 0600"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    #[test]
    fn only_a_private_file_is_opened() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let create =
            |path: &Path| open(path, File::options().write(true).create(true).truncate(false));
        for name in ["own", "readable", "linked", "foreign"] {
            create(&path(name)).unwrap();
        }
        std::fs::set_permissions(path("readable"), PermissionsExt::from_mode(0o640)).unwrap();
        std::fs::hard_link(path("linked"), path("second name")).unwrap();
        symlink(path("own"), path("link")).unwrap();
        symlink(path("missing"), path("dangling")).unwrap();
        // Only root can give a file away; for all others the root directory is foreign.
        let foreign =
            chown(path("foreign"), Some(4711), None).map_or("/".into(), |()| path("foreign"));
        for (path, expected) in [
            (path("readable"), "0640"),
            (path("second name"), "a link"),
            (path("link"), "a link"),
            (path("dangling"), "a link"),
            (foreign, "belongs to the user"),
        ] {
            let error = create(&path).unwrap_err().to_string();
            assert!(error.contains(expected), "{}: {error}", path.display());
        }
        assert!(create(&path("own")).is_ok() && !path("missing").exists());
    }
}
