//! Links with a delay. Not every kernel has `netem`, so threads carry the frames between two tap devices:
//!
//! ```text
//!  bridge ── near0 ··· threads ··· far0 ── site0 (another bridge) ── machine 0
//! ```

use super::{Network, inside, ip};
use nix::libc;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The delayed links of all machines of a network. Dropping them disconnects the machines.
pub struct DelayedLinks {
    network: Arc<Network>,
    /// The delay of one link in one direction, in microseconds.
    delay_us: Arc<AtomicU64>,
}

impl DelayedLinks {
    /// Replaces the link of each machine, before anything runs there. The delay is zero at first.
    ///
    /// # Errors
    /// This machine has no tap devices.
    pub fn lay(network: &Arc<Network>) -> Result<Self, String> {
        let links = Self { network: network.clone(), delay_us: Arc::default() };
        let hub = &network.hub;
        for i in 0..network.len() {
            let (near, far) = (tap(hub, &format!("near{i}"))?, tap(hub, &format!("far{i}"))?);
            for words in [
                format!("link add site{i} type bridge"),
                format!("link set site{i} up"),
                format!("link set port{i} master site{i}"),
                format!("link set far{i} master site{i} up"),
                format!("link set near{i} master br0 up"),
            ] {
                ip(hub, &words)?;
            }
            carry(near.clone(), far.clone(), links.delay_us.clone());
            carry(far, near, links.delay_us.clone());
        }
        Ok(links)
    }

    /// Sets the round trip between any two machines. That between the hub and a machine is half as long.
    pub fn set_round_trip_ms(&self, ms: u64) {
        self.delay_us.store(ms * 1000 / 4, Ordering::Relaxed);
    }
}

impl Drop for DelayedLinks {
    /// Deletes the devices, which ends the threads.
    fn drop(&mut self) {
        for i in 0..self.network.len() {
            for end in ["near", "far"] {
                let _ = ip(&self.network.hub, &format!("link del {end}{i}"));
            }
        }
    }
}

/// Makes a tap device in the namespace `net`.
fn tap(net: &File, name: &str) -> Result<Arc<File>, String> {
    // A `struct ifreq`: the name, and then the flags.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = (libc::IFF_TAP | libc::IFF_NO_PI) as u16;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    let opened = inside(net, move || {
        let device = File::options().read(true).write(true).open("/dev/net/tun")?;
        // SAFETY: the kernel reads and writes one `struct ifreq`, and `request` has that size.
        match unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) } {
            0 => Ok(Arc::new(device)),
            _ => Err(std::io::Error::last_os_error()),
        }
    });
    opened.map_err(|e| format!("/dev/net/tun: {e}"))
}

/// Carries the frames of one direction, until `from` is deleted.
fn carry(from: Arc<File>, to: Arc<File>, delay_us: Arc<AtomicU64>) {
    let (sender, frames) = mpsc::channel::<(Instant, Vec<u8>)>();
    std::thread::spawn(move || {
        let mut frame = [0; 2048];
        while let Ok(length) = from.as_ref().read(&mut frame) {
            let due = Instant::now() + Duration::from_micros(delay_us.load(Ordering::Relaxed));
            let _ = sender.send((due, frame[..length].to_vec()));
        }
    });
    std::thread::spawn(move || {
        for (due, frame) in frames {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            // A link may lose a frame.
            let _ = to.as_ref().write_all(&frame);
        }
    });
}
