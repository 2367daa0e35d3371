//! The place of a directory on its volume: a name that does not depend on where the volume is mounted.
//!
//! An inode would not do, because a data directory is removed and made again. Nor would the mount namespace, because
//! systemd makes a new one for each start.

use rustix::fs::{Mode, OFlags, open};
use std::os::fd::AsRawFd;
use std::path::Path;

/// Returns the device and the path on it. `path` has no links, and need not exist. `None`: `/proc` does not tell.
pub fn place_of(path: &Path) -> Option<String> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let nearest = path.ancestors().find_map(|path| open(path, flags, Mode::empty()).ok())?;
    let info =
        std::fs::read_to_string(format!("/proc/self/fdinfo/{}", nearest.as_raw_fd())).ok()?;
    let mount = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    let mounts = std::fs::read("/proc/self/mountinfo").ok()?;
    place_in(&String::from_utf8_lossy(&mounts), mount, path)
}

/// Looks the path up in the line of this mount: its id, its parent, the device, its root there, and the mount point.
fn place_in(mounts: &str, mount: &str, path: &Path) -> Option<String> {
    let line = mounts.lines().find(|line| line.split(' ').next() == Some(mount))?;
    let mut fields = line.split(' ').skip(2).map(|field| field.replace("\\040", " "));
    let (device, root, point) = (fields.next()?, fields.next()?, fields.next()?);
    let mut place = std::path::PathBuf::from(root);
    place.extend(path.components().skip(Path::new(&point).components().count()));
    Some(format!("{device}{}", place.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One path names different directories, and one directory is reached by different mounts.
    #[test]
    fn a_directory_is_named_by_its_volume() {
        let mounts = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      10 1 8:1 /volumes/a /srv/my\\040pg rw - ext4 /dev/sda1 rw\n\
                      11 1 8:1 /volumes/b /srv/my\\040pg rw - ext4 /dev/sda1 rw\n\
                      12 1 8:2 / /srv/my\\040pg/data rw - ext4 /dev/sda2 rw\n\
                      13 1 8:1 /srv/my\\040pg/data /srv/my\\040pg/data rw - ext4 /dev/sda1 rw\n";
        for (mount, expected) in [
            ("1", "8:1/srv/my pg/data"),
            ("10", "8:1/volumes/a/data"),
            ("11", "8:1/volumes/b/data"),
            ("12", "8:2/"),
            ("13", "8:1/srv/my pg/data"),
        ] {
            let place = place_in(mounts, mount, Path::new("/srv/my pg/data"));
            assert_eq!(place.as_deref(), Some(expected), "{mount}");
        }
        assert!(
            place_of(Path::new("/proc/not there")).is_some_and(|it| it.ends_with("/not there"))
        );
    }
}
