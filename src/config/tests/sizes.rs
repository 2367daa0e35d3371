//! Sizes in requests, with arbitrary input.

use crate::parse_size;
use proptest::prelude::*;

proptest! {
    #[test]
    fn no_size_text_panics(text in ".{0,24}") {
        let _ = parse_size(&text);
    }

    #[test]
    fn no_size_number_panics(text in "[-+]?[0-9.eEx]{0,40} ?[kMGTB]{0,2}") {
        let _ = parse_size(&text);
    }

    #[test]
    fn whole_sizes_are_themselves(n in 1_i64..) {
        prop_assert_eq!(parse_size(&n.to_string()), Some(n));
    }
}
