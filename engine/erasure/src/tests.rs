use super::*;
use wire::BLOCK_BYTES;

/// The four parity rows for N from 2 to 8. Stored data depends on these bytes.
const MATRICES: [&str; 7] = [
    "0101 f58f 8ef4 53c9",
    "010101 c9537a f48eba 8e6947",
    "01010101 a646bb7b f5688f52 d28ff5c8",
    "0101010101 8fd2c8f58e 68f5528ff4 234e29773d",
    "010101010101 bb7ba646f58f c9f453c27ae3 69645a8e4947",
    "01010101010101 64698e5a47495d f4c9c253e37a96 2977234ee7313d",
    "0101010101010101 9cac99dcab3c975c a62c4626bb307b48 b47bbbeba6e6e246",
];
/// The parity of "Drystone", "keeps 4+", "2 shards", "for good".
const PARITY: &str = "7b581d4b01525159 755e28d795572256 48856c376722b922 14efe5e05453700a";
/// The first weights of seed 1. Nodes of different versions scrub together.
const WEIGHTS: &str = "e07fc741506017e5f6b5ac0665ee4879";

fn codes() -> impl Iterator<Item = Code> {
    DATA_SHARDS.flat_map(|data| PARITY_SHARDS.map(move |parity| Code::new(data, parity).unwrap()))
}

fn hex(rows: &[Vec<u8>]) -> String {
    rows.iter().map(hex::encode).collect::<Vec<_>>().join(" ")
}

/// Multiplication by shifts, without ISA-L.
fn times(a: u8, b: u8) -> u8 {
    (0..8).rev().fold(0, |sum: u8, bit| (sum << 1) ^ ((sum >> 7) * 0x1d) ^ (a * (b >> bit & 1)))
}

fn noise(code: Code, len: usize) -> Vec<Vec<u8>> {
    let mut state = 1u32;
    let mut byte = || {
        state = state.wrapping_mul(1664525).wrapping_add(1013904223);
        (state >> 24) as u8
    };
    (0..code.data()).map(|_| (0..len).map(|_| byte()).collect()).collect()
}

/// The data, and then its parity.
fn encoded(code: Code, data: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let mut parity = vec![vec![0xaa; data[0].len()]; code.parity().into()];
    let sources: Vec<_> = data.iter().map(Vec::as_slice).collect();
    Coder::new(code)
        .encode(&sources, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>())
        .unwrap();
    [data, parity].concat()
}

fn sums(shards: &[Vec<u8>], sum: impl Fn(&[u8]) -> [u8; SUM_BYTES]) -> Vec<(Position, [u8; SUM_BYTES])> {
    (0..).zip(shards).map(|(at, shard)| (Position(at), sum(shard))).collect()
}

#[test]
fn matrix_and_output_are_the_golden_bytes() {
    for code in codes() {
        let size = usize::from(code.data());
        let identity =
            (0..size).map(|row| (0..size).map(|column| u8::from(row == column)).collect()).collect();
        let golden: Vec<_> = MATRICES[size - 2].split(' ').take(code.parity().into()).collect();
        assert_eq!(hex(&encoded(code, identity)[size..]), golden.join(" "), "{code}");
    }

    let data = b"Drystonekeeps 4+2 shardsfor good".chunks(8).map(Vec::from).collect();
    assert_eq!(hex(&encoded(Code::new(4, 4).unwrap(), data)[4..]), PARITY);

    let first_of = |piece: usize| Weights::new(1).sum(&[vec![0; piece * SUM_BYTES], vec![1]].concat())[0];
    assert_eq!(hex(&[(0..16).map(first_of).collect()]), WEIGHTS);
}

#[test]
fn parity_is_what_plain_arithmetic_gives() {
    for (code, len) in codes().flat_map(|code| [1, 63, 200, BLOCK_BYTES].map(|len| (code, len))) {
        let shards = encoded(code, noise(code, len));
        let n = code.data();

        for position in n..code.width() {
            let mut expected = vec![0; len];
            for (j, data) in (0..n).zip(&shards) {
                let quotient = (0..=255).find(|&quotient| times(quotient, position ^ j) == n ^ j).unwrap();
                assert!(position > n || quotient == 1, "the first parity is XOR");
                for (sum, &byte) in expected.iter_mut().zip(data) {
                    *sum ^= times(quotient, byte);
                }
            }
            assert!(shards[usize::from(position)] == expected, "{code}, position {position}, {len} bytes");
        }
    }
}

#[test]
fn any_n_shards_give_every_shard() {
    for code in codes() {
        let shards = encoded(code, noise(code, BLOCK_BYTES));
        let mut coder = Coder::new(code);
        let mut out = [0; BLOCK_BYTES];

        for subset in (0..1u32 << code.width()).filter(|subset| subset.count_ones() == u32::from(code.data()))
        {
            let all = (0..).zip(&shards).map(|(at, shard)| (Position(at), &shard[..]));
            let mut sources: Vec<_> =
                all.clone().filter(|(position, _)| (subset >> position.0) & 1 == 1).collect();
            for (wanted, shard) in all {
                // The second time with the table that is kept; the same sources in another order need another.
                for turn in [0, 0, 1] {
                    sources.rotate_left(turn);
                    out.fill(0xaa);
                    coder.decode(&sources, wanted, &mut out).unwrap();
                    assert!(out == shard, "{code}: {wanted:?} from {subset:b}");
                }
            }
        }
        assert_eq!((coder.decodings.len(), coder.decodings.capacity()), (DECODINGS_MAX, DECODINGS_MAX));
    }
}

#[test]
fn calls_that_do_not_fit_are_refused() {
    let mut coder = Coder::new(Code::new(2, 1).unwrap());
    let block = &[1; 64][..];
    let mut out = [7; 64];

    for data in [&[block][..], &[block; 3], &[block, &block[1..]]] {
        assert_eq!(coder.encode(data, &mut [&mut out]), Err(Error::Shape));
    }
    assert_eq!(coder.encode(&[block; 2], &mut []), Err(Error::Shape));

    let mut decode = |positions: &[u8], wanted, len| {
        let sources: Vec<_> = positions.iter().map(|&at| (Position(at), block)).collect();
        coder.decode(&sources, Position(wanted), &mut out[..len])
    };
    assert_eq!([decode(&[0], 1, 64), decode(&[0, 2], 1, 63)], [Err(Error::Shape); 2]);
    assert_eq!(
        [decode(&[2, 2], 1, 64), decode(&[0, 3], 1, 64), decode(&[0, 2], 3, 64)],
        [Err(Error::Position); 3]
    );
    assert_eq!(out, [7; 64]);
}

#[test]
fn sums_show_a_wrong_shard_and_name_it_with_two_to_spare() {
    for code in codes() {
        let shards = encoded(code, noise(code, BLOCK_BYTES));
        let mut coder = Coder::new(code);
        let weights = Weights::new(code.width().into());
        let n = usize::from(code.data());
        assert_eq!(coder.check(&sums(&shards, |block| weights.sum(block))), Verdict::Agree);

        for wrong in 0..shards.len() {
            let mut shards = shards.clone();
            shards[wrong][wrong * 333] ^= 4;
            let mut sums = sums(&shards, |block| weights.sum(block));
            sums.rotate_left(wrong);

            for count in 0..=sums.len() {
                let expected = match count.saturating_sub(n) {
                    0 => Verdict::Agree,
                    1 => Verdict::Unclear,
                    _ => Verdict::Wrong(Position(wrong as u8)),
                };
                assert_eq!(coder.check(&sums[..count]), expected, "{code}, {count} sums");
            }

            sums[1].1[63] ^= 1;
            assert_eq!(coder.check(&sums), Verdict::Unclear, "{code}: two are wrong");
        }
    }
}

#[test]
fn a_lost_write_of_a_repeating_pattern_escapes_plain_sums_but_not_weighted_ones() {
    let code = Code::new(4, 2).unwrap();
    let old = vec![0x11; BLOCK_BYTES];
    let mut shards = encoded(code, vec![vec![0x5a; BLOCK_BYTES]; 4]);
    let mut coder = Coder::new(code);
    shards[2] = old;

    let plain =
        |block: &[u8]| std::array::from_fn(|at| block[at..].iter().step_by(SUM_BYTES).fold(0, |a, b| a ^ b));
    assert_eq!(coder.check(&sums(&shards, plain)), Verdict::Agree);

    for weights in (0..2000).map(Weights::new) {
        assert_eq!(coder.check(&sums(&shards, |block| weights.sum(block))), Verdict::Wrong(Position(2)));
    }
}
