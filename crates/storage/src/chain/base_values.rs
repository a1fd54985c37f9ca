//! Stores the upstream values of a fork. A value is never changed or removed, so the table may be
//! ahead of the applied position, and any member's table is valid for every earlier position.

use super::ChainDatabase;
use crate::{StorageError, tables::BASE_VALUES};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::ForkBaseValue;

impl ChainDatabase {
    /// Durably stores values fetched from a fork's upstream, skipping keys that already have one.
    pub(crate) fn add_base_values(&self, values: &[ForkBaseValue]) -> Result<(), StorageError> {
        let tx = self.env.begin_write()?;
        for ForkBaseValue { key, bytes } in values {
            let is_known = tx
                .get(BASE_VALUES, &key[..])?
                .is_some_and(|record| decode_base_value(key, &record).is_some());
            if !is_known {
                tx.put(
                    BASE_VALUES,
                    &key[..],
                    &[&bytes[..], &base_value_checksum(key, bytes)].concat(),
                )?;
            }
        }
        tx.commit()
    }

    /// Returns the stored value of the fork's upstream state with this key. A damaged one counts as
    /// missing: it is fetched and added again.
    pub(crate) fn base_value(&self, key: &B256) -> Result<Option<Bytes>, StorageError> {
        let tx = self.env.begin_read()?;
        Ok(tx.get(BASE_VALUES, &key[..])?.and_then(|record| decode_base_value(key, &record)))
    }

    /// Returns about `bytes_max` bytes of a fork's stored upstream values, starting at the key
    /// `from`, and the key of the next value.
    pub(crate) fn base_values(
        &self,
        from: &B256,
        bytes_max: usize,
    ) -> Result<(Vec<ForkBaseValue>, Option<B256>), StorageError> {
        let corruption_error =
            || StorageError::corrupt(BASE_VALUES.name, "a value does not match its checksum");
        let tx = self.env.begin_read()?;
        let mut records = tx.cursor(BASE_VALUES)?;
        let mut values = Vec::new();
        let mut size = 0;
        let mut next = records.seek(&from[..])?;
        while let Some((key, record)) = next {
            let key = B256::try_from(&key[..]).map_err(|_| corruption_error())?;
            if size >= bytes_max {
                return Ok((values, Some(key)));
            }
            size += key.len() + record.len();
            values.push(ForkBaseValue {
                key,
                bytes: decode_base_value(&key, &record).ok_or_else(corruption_error)?,
            });
            next = records.next()?;
        }
        Ok((values, None))
    }
}

fn base_value_checksum(key: &B256, bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(&key[..]), bytes).to_be_bytes()
}

fn decode_base_value(key: &B256, record: &[u8]) -> Option<Bytes> {
    let (bytes, stored) = record.split_last_chunk()?;
    (base_value_checksum(key, bytes) == *stored).then(|| Bytes::copy_from_slice(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreOptions;

    #[test]
    fn stored_fork_state_can_be_read_in_pages_and_is_overwritten_only_if_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let chain = ChainDatabase::open(dir.path(), StoreOptions::default()).unwrap();
        let value =
            |key, byte| ForkBaseValue { key: B256::repeat_byte(key), bytes: vec![byte].into() };
        chain.add_base_values(&[value(1, 1), value(2, 2), value(1, 9)]).unwrap();
        chain.add_base_values(&[value(2, 9)]).unwrap();
        let second = B256::repeat_byte(2);
        assert_eq!(chain.base_values(&B256::ZERO, 1).unwrap(), (vec![value(1, 1)], Some(second)));
        assert_eq!(chain.base_values(&second, 1).unwrap(), (vec![value(2, 2)], None));

        let tx = chain.env.begin_write().unwrap();
        tx.put(BASE_VALUES, &second[..], &[3, 0, 0, 0, 0]).unwrap();
        tx.commit().unwrap();
        assert_eq!(chain.base_value(&second).unwrap(), None);
        assert!(chain.base_values(&second, 1).is_err());
        chain.add_base_values(&[value(2, 2)]).unwrap();
        assert_eq!(chain.base_value(&second).unwrap(), Some(value(2, 2).bytes));
    }
}
