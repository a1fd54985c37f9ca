//! Tests importing era1 files, which the test encodes as other clients do.

use crate::import::harness::{
    all_hardforks_chain, exported_blocks, last_stdout_line, split_rlp_items, stderr_text,
};
use alloy_consensus::Header;
use alloy_primitives::{B256, U256};
use alloy_rlp::Decodable;
use sha2::{Digest, Sha256};
use std::{fs, io::Write};

fn e2store_record(kind: u16, data: &[u8]) -> Vec<u8> {
    let mut bytes = kind.to_le_bytes().to_vec();
    bytes.extend((data.len() as u32).to_le_bytes());
    bytes.extend([0, 0]);
    bytes.extend(data);
    bytes
}

fn snappy_compress(data: &[u8]) -> Vec<u8> {
    let mut encoder = snap::write::FrameEncoder::new(Vec::new());
    encoder.write_all(data).unwrap();
    encoder.into_inner().unwrap()
}

/// Returns the items of an RLP list, each with its RLP header.
fn rlp_list_items(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let header = alloy_rlp::Header::decode(&mut bytes).unwrap();
    split_rlp_items(&bytes[..header.payload_length])
}

/// Computes the era1 accumulator root naively, by hashing all 8192 leaves level by level.
fn accumulator_root(records: &[[u8; 64]]) -> B256 {
    let hash =
        |a: &[u8], b: &[u8]| Sha256::new().chain_update(a).chain_update(b).finalize().to_vec();
    let mut level: Vec<Vec<u8>> = records.iter().map(|r| hash(&r[..32], &r[32..])).collect();
    level.resize(8192, vec![0; 32]);
    while level.len() > 1 {
        level = level.chunks(2).map(|pair| hash(&pair[0], &pair[1])).collect();
    }
    let mut length = [0; 32];
    length[..8].copy_from_slice(&(records.len() as u64).to_le_bytes());
    B256::from_slice(&hash(&level[0], &length))
}

/// Encodes consecutive blocks as an era1 file. Returns the file and the offset of its accumulator
/// record.
fn encode_era1(blocks: &[Vec<u8>], initial_total_difficulty: U256) -> (Vec<u8>, usize) {
    let mut file = e2store_record(0x3265, &[]);
    let mut total_difficulty = initial_total_difficulty;
    let mut records = Vec::new();
    let mut offsets = Vec::new();
    for block in blocks {
        let fields = rlp_list_items(block);
        let header = Header::decode(&mut fields[0].as_slice()).unwrap();
        total_difficulty += header.difficulty;
        let mut leaf = [0; 64];
        leaf[..32].copy_from_slice(header.hash_slow().as_slice());
        leaf[32..].copy_from_slice(&total_difficulty.to_le_bytes::<32>());
        records.push(leaf);
        offsets.push(file.len() as i64);
        let body = fields[1..].concat();
        let mut body_rlp = Vec::new();
        alloy_rlp::Header { list: true, payload_length: body.len() }.encode(&mut body_rlp);
        body_rlp.extend(body);
        file.extend(e2store_record(0x03, &snappy_compress(&fields[0])));
        file.extend(e2store_record(0x04, &snappy_compress(&body_rlp)));
        file.extend(e2store_record(0x05, &snappy_compress(&[0xc0])));
        file.extend(e2store_record(0x06, &total_difficulty.to_le_bytes::<32>()));
    }
    let first = Header::decode(&mut rlp_list_items(&blocks[0])[0].as_slice()).unwrap().number;
    let accumulator_offset = file.len();
    file.extend(e2store_record(0x07, accumulator_root(&records).as_slice()));
    let index = file.len() as i64;
    let mut data = first.to_le_bytes().to_vec();
    offsets.iter().for_each(|offset| data.extend((offset - index).to_le_bytes()));
    data.extend((offsets.len() as i64).to_le_bytes());
    file.extend(e2store_record(0x3266, &data));
    (file, accumulator_offset)
}

#[test]
fn era1_files_are_imported_and_checked_against_their_own_commitments() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let genesis: serde_json::Value =
        serde_json::from_slice(&fs::read(chain.genesis_path()).unwrap()).unwrap();
    let difficulty: U256 = genesis["difficulty"].as_str().unwrap().parse().unwrap();
    let blocks = split_rlp_items(&chain.read_rlp());
    let (file, accumulator) = encode_era1(&blocks, difficulty);
    let path = dir.path().join("chain.era1");
    let import = |name: &str, bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        let datadir = dir.path().join(name);
        (chain.import(&path, &datadir, &[]), datadir)
    };
    let (output, datadir) = import("whole", &file);
    assert!(output.status.success(), "{}", stderr_text(&output));
    assert!(
        last_stdout_line(&output)
            .starts_with(&format!("imported 54 blocks head {} ", chain.head_hash))
    );
    assert!(exported_blocks(&datadir) == chain.read_rlp());

    let mut wrong_accumulator = file.clone();
    wrong_accumulator[accumulator + 8] ^= 1;
    let (wrong_total, _) = encode_era1(&blocks, difficulty + U256::from(1));
    let mut flipped = file.clone();
    flipped[200] ^= 1;
    let wrong_index = {
        let mut bytes = file.clone();
        let last = bytes.len() - 8;
        bytes[last] ^= 1;
        bytes
    };
    let rows = [
        ("accumulator", wrong_accumulator, 54, "the stored accumulator is 0x"),
        ("total", wrong_total, 0, "block 1 (0x"),
        ("flip", flipped, 0, "snappy decompression failed: "),
        ("index", wrong_index, 54, "the block index does not match the blocks"),
        ("cut", file[..accumulator].to_vec(), 54, "the file is truncated"),
        ("half", file[..accumulator / 2].to_vec(), 0, "the file is truncated"),
    ];
    for (name, bytes, imported_count_min, problem) in rows {
        let (output, _) = import(name, &bytes);
        assert_eq!(output.status.code(), Some(1), "{name}");
        assert!(stderr_text(&output).contains(problem), "{name}: {}", stderr_text(&output));
        let line = last_stdout_line(&output);
        let count: u64 = line.split(' ').nth(1).unwrap().parse().unwrap();
        assert!(count >= imported_count_min, "{name}: {line}");
    }
}
