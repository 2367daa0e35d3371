//! Helpers for serialization.

use crate::loop_state::LoopState;

/// FNV-1a over the loop state as it is recorded; 0 if it cannot be serialized.
pub fn digest(loop_state: &LoopState) -> u64 {
    struct Fnv(u64);
    impl std::io::Write for Fnv {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            for byte in bytes {
                self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
            }
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let mut fnv = Fnv(0xcbf2_9ce4_8422_2325);
    match serde_json::to_writer(&mut fnv, loop_state) {
        Ok(()) => fnv.0,
        Err(_) => 0,
    }
}
