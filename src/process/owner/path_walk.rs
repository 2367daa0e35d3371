//! Finds the users who can change what a path leads to, by following it one name at a time.

use super::User;
use nix::unistd::{Gid, Group};
use rustix::fs::StatVfsMountFlags;
use std::ffi::OsString;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The kernel follows no more symbolic links than this.
const MAX_LINKS: usize = 40;
const STICKY: u32 = 0o1000;

/// Returns the user other than root who can change one of these files, or a directory or a symbolic link on the way to
/// it. `None`: only root can. For a file that is missing, this is the user who could create it.
///
/// # Errors
/// Several users can. The text says where, and what to do.
pub fn owner_of(paths: &[impl AsRef<Path>]) -> io::Result<Option<User>> {
    let mut walk = Walk::default();
    for path in paths {
        walk.follow(&std::path::absolute(path)?)?;
    }
    Ok(walk.owner.map(|(uid, _)| User::by_id(uid)))
}

#[derive(Default)]
struct Walk {
    /// The user, and the first place that this user can change.
    owner: Option<(u32, PathBuf)>,
}

impl Walk {
    fn follow(&mut self, path: &Path) -> io::Result<()> {
        let names = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
        // The links in this directory lead to what the operator's shell has opened.
        let descriptors = PathBuf::from(format!("/proc/{}/fd", std::process::id()));
        let (mut pending, mut here, mut links) = (names(path), PathBuf::from("/"), 0);
        while let Some(name) = pending.pop() {
            if here == descriptors {
                return Ok(());
            } else if name == ".." {
                here.pop();
                continue;
            }
            let (directory, next) = (here.symlink_metadata()?, here.join(&name));
            let entry = next.symlink_metadata().ok();
            // In a sticky directory only its owner can replace an entry. But others may have added it, as a hard link.
            let is_fixed = directory.mode() & STICKY != 0
                && entry.as_ref().is_some_and(|entry| entry.is_dir() || entry.nlink() == 1);
            if name != "/" && !is_fixed {
                self.note_mode(&here, &directory).map_err(|why| match entry {
                    Some(_) => why,
                    None => io::Error::new(ErrorKind::NotFound, "no such file or directory"),
                })?;
            }
            let Some(entry) = entry else { return Ok(()) };
            self.note_user(&next, entry.uid())?;
            if entry.is_symlink() {
                links += 1;
                if links > MAX_LINKS {
                    return Err(rustix::io::Errno::LOOP.into());
                }
                pending.extend(names(&next.read_link()?));
            } else {
                here = next;
            }
        }
        let last = here.symlink_metadata()?;
        let has_content = last.is_file()
            || last.file_type().is_fifo()
            || last.is_dir() && last.mode() & STICKY == 0;
        if has_content { self.note_mode(&here, &last) } else { Ok(()) }
    }

    /// Notes the users that may write here. Only the permissions of what root owns are checked.
    fn note_mode(&mut self, place: &Path, metadata: &Metadata) -> io::Result<()> {
        if metadata.uid() != 0 || metadata.mode() & 0o022 == 0 {
            return Ok(());
        }
        // With an access control list, the bits of the group are the limit for all users of that list.
        let has_list =
            rustix::fs::lgetxattr(place, "system.posix_acl_access", &mut [0_u8; 0][..]).is_ok();
        if metadata.mode() & 0o002 == 0 && !has_list {
            if metadata.gid() == 0 {
                return Ok(());
            }
            if let Some(user) = user_of_group(metadata.gid()) {
                return self.note_user(place, user.uid);
            }
        }
        // Kubernetes mounts configuration files so.
        if rustix::fs::statvfs(place).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY))
        {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "other users can write to {}, so root does not use it; run `chmod go-w` on it, or run this command as another user",
            place.display()
        )))
    }

    fn note_user(&mut self, place: &Path, uid: u32) -> io::Result<()> {
        if uid == 0 {
            return Ok(());
        }
        let (first, first_place) = self.owner.get_or_insert_with(|| (uid, place.to_owned()));
        if *first == uid {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the user {} can change {}, and the user {} can change {}, so root acts as neither; give both to one user, or run \
             this command as one of them",
            User::by_id(*first).name,
            first_place.display(),
            User::by_id(uid).name,
            place.display()
        )))
    }
}

/// Returns the user whose own group this is, as `postgres` for the group `postgres`.
fn user_of_group(gid: u32) -> Option<User> {
    let group = Group::from_gid(Gid::from_raw(gid)).ok()??;
    User::by_name(&group.name).filter(|user| user.gid == gid)
}
