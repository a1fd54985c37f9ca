//! The self-test that the SIMD implementation must pass before it is used.

use crate::SignedHash;
use alloy_primitives::{B512, b256, b512, uint};

/// Test signatures, each with the public key that libsecp256k1 recovers.
const SELF_TEST_VECTORS: [(SignedHash, Option<B512>); 6] = [
    // Signature with low s, recovery id 0.
    (
        SignedHash {
            r: uint!(0x85605e1049c981c7162c5a498bfc80b340914dabd12b2f29030f948c58ba039d_U256),
            s: uint!(0x210d43c307c5a4a96457abcc68ba6a6484d07fcb5979ad9ce50764b066fe0ef5_U256),
            recovery_id: 0,
            hash: b256!("84768ddee659efeafdeb972b55143141bc23b6e333c70e8b68d29774ab09a548"),
        },
        Some(b512!(
            "a02b9d5fdd1307c2ee4652ba54d492d1fd11a7d1bb3f3a44c4a05e79f19de933924aa2580069952b0140d88de21c367ee4af7c4a906e1498f20ab8f62e4c2921"
        )),
    ),
    // A signature by the same key with high s, recovery id 0.
    (
        SignedHash {
            r: uint!(0x3a1aec073d4f105d611872c4262481643c19d113438583eb53a8a767a72e7627_U256),
            s: uint!(0xc1117ec5da99e7ac3267e24c554b31731d2ae37d0faf451e8115102e0cdccf6c_U256),
            recovery_id: 0,
            hash: b256!("74f2bab0f7b496db35967b365a4bedc0f6378888dea671ec307ee99e677fe21d"),
        },
        Some(b512!(
            "a02b9d5fdd1307c2ee4652ba54d492d1fd11a7d1bb3f3a44c4a05e79f19de933924aa2580069952b0140d88de21c367ee4af7c4a906e1498f20ab8f62e4c2921"
        )),
    ),
    // Greatest x coordinate of the curve, as r + n.
    (
        SignedHash {
            r: uint!(0x000000000000000000000000000000014551231950b75fc4402da1722fc9baeb_U256),
            s: uint!(0x210d43c307c5a4a96457abcc68ba6a6484d07fcb5979ad9ce50764b066fe0ef5_U256),
            recovery_id: 2,
            hash: b256!("84768ddee659efeafdeb972b55143141bc23b6e333c70e8b68d29774ab09a548"),
        },
        Some(b512!(
            "a04b58e884b6d7fe0091f7034d49fc335f0bd8f4ea15102bcd98783aa18fe41eb796eb867aef304dcfbf382215763937d397f00c08a65257edd26e859b991966"
        )),
    ),
    // R off the curve.
    (
        SignedHash {
            r: uint!(0x85605e1049c981c7162c5a498bfc80b340914dabd12b2f29030f948c58ba03a1_U256),
            s: uint!(0x210d43c307c5a4a96457abcc68ba6a6484d07fcb5979ad9ce50764b066fe0ef5_U256),
            recovery_id: 0,
            hash: b256!("84768ddee659efeafdeb972b55143141bc23b6e333c70e8b68d29774ab09a548"),
        },
        None,
    ),
    // U2 at a corner of the split: greatest digits.
    (
        SignedHash {
            r: uint!(0xadafa1c0c3a52e3da24bb7c22e38582bf907eef30d2bd126948a5592079336b1_U256),
            s: uint!(0x0d1bf4ccba534425b2b74099661677fa4985a79e0659f8cf65f7ec3a0e5898c2_U256),
            recovery_id: 0,
            hash: b256!("403293baa67bbc508fedf9b0bc7596c5d632c7dc1038691caf5381c1dc08c76e"),
        },
        Some(b512!(
            "599797e140066c78db334f1e0101ec1330d1a29914e7a713f165b561462822ab02830a3fd498bc59fc3abf1f3931ee162e48d58ccc72f7362a0a43ec4974bffe"
        )),
    ),
    // U1 at a corner of the split: greatest last window.
    (
        SignedHash {
            r: uint!(0xadafa1c0c3a52e3da24bb7c22e38582bf907eef30d2bd126948a5592079336b1_U256),
            s: uint!(0x1b2cafc6e0cea02ab4a975d39ffb1993612e39235ad698f4b9eecad562e764b3_U256),
            recovery_id: 0,
            hash: b256!("f2e40b3345acbbda4d48bf6699e9880471293548a8eea76c59da7252c1dda87f"),
        },
        Some(b512!(
            "321fbb2a20edbcb3a0c16b10d3bf32f927d970b2f2d95396111f00b253fab6f32220065cf092c5b6f405eb599aa22573cbef298ef64bebc10c9d862ecbfbbde0"
        )),
    ),
];

/// Returns whether `recover_keys` recovers the right key for every test vector in every SIMD lane.
pub(crate) fn passes_self_test(recover_keys: impl Fn(&[SignedHash]) -> Vec<Option<B512>>) -> bool {
    (0..4).all(|round| {
        let mut vectors = SELF_TEST_VECTORS;
        vectors.rotate_left(round);
        let keys = recover_keys(&vectors.map(|(signed, _)| signed));
        keys == vectors.map(|(_, key)| key)
    })
}
