//! The encoding of the commands that move a queue, and of the values that their replies share with them.

use bytes::BufMut;

use crate::set::{
    ConsumerChannel, ExportedKeys, KeyCursor, PartChange, PartStatus, PartSurvey, PauseState,
    WindowEntry,
};
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{Millis, SessionId, SetId};

use super::reader::get_u128;

pub(super) fn put_change(out: &mut impl BufMut, change: &PartChange) {
    match change {
        PartChange::Hold => out.put_u8(1),
        PartChange::Import(entries) => {
            out.put_u8(2);
            put_window(out, entries);
        }
        PartChange::Release { active } => {
            out.put_u8(3);
            put_channel(out, *active);
        }
        PartChange::Seal => out.put_u8(4),
        PartChange::Open => out.put_u8(5),
        PartChange::CountOthers { size } => {
            out.put_u8(7);
            out.put_varint(size.0);
            out.put_varint(size.1);
        }
        PartChange::HoldNew => out.put_u8(8),
        PartChange::ReleaseUpTo { hold, active } => {
            out.put_u8(9);
            out.put_varint(*hold);
            put_channel(out, *active);
        }
        PartChange::AwaitGroups(groups) => {
            out.put_u8(10);
            put_numbers(out, groups.iter().copied());
        }
        PartChange::Abandon => out.put_u8(11),
        PartChange::ExportKeys(from) => {
            out.put_u8(13);
            put_cursor(out, *from);
        }
        PartChange::ImportKeys { keys, is_partial } => {
            out.put_u8(14);
            out.put_blob(keys);
            out.put_flag(*is_partial);
        }
        PartChange::Survey { set, active } => {
            out.put_u8(12);
            out.put_u32_le(set.0);
            put_numbers(out, active.iter().map(|set| set.0));
        }
        PartChange::ImportForwarded(entries) => {
            out.put_u8(6);
            put_window(out, entries);
        }
    }
}

pub(super) fn get_change(reader: &mut Reader<'_>) -> Result<PartChange, Truncated> {
    Ok(match reader.u8()? {
        1 => PartChange::Hold,
        2 => PartChange::Import(get_window(reader)?),
        3 => PartChange::Release {
            active: get_channel(reader)?,
        },
        4 => PartChange::Seal,
        5 => PartChange::Open,
        6 => PartChange::ImportForwarded(get_window(reader)?),
        7 => PartChange::CountOthers {
            size: (reader.varint()?, reader.varint()?),
        },
        8 => PartChange::HoldNew,
        9 => PartChange::ReleaseUpTo {
            hold: reader.varint()?,
            active: get_channel(reader)?,
        },
        10 => PartChange::AwaitGroups(get_numbers(reader)?),
        11 => PartChange::Abandon,
        12 => PartChange::Survey {
            set: SetId(reader.u32()?),
            active: get_numbers(reader)?.into_iter().map(SetId).collect(),
        },
        13 => PartChange::ExportKeys(get_cursor(reader)?),
        14 => PartChange::ImportKeys {
            keys: reader.blob()?.to_vec(),
            is_partial: reader.flag()?,
        },
        _ => return Err(Truncated),
    })
}

/// Writes entries of a deduplication window.
pub fn put_window(out: &mut impl BufMut, entries: &[WindowEntry]) {
    out.put_varint(entries.len() as u64);
    for entry in entries {
        out.put_u128_le(entry.name);
        out.put_varint(entry.age.0);
        out.put_varint(entry.last);
        out.put_varint(entry.gaps.len() as u64);
        for (first, last) in &entry.gaps {
            out.put_varint(*first);
            out.put_varint(*last);
        }
    }
}

/// Reads what [`put_window`] wrote.
///
/// # Errors
/// [`Truncated`] if the input ends early.
pub fn get_window(reader: &mut Reader<'_>) -> Result<Vec<WindowEntry>, Truncated> {
    let mut entries = Vec::new();
    for _ in 0..reader.varint()? {
        let mut entry = WindowEntry {
            name: get_u128(reader)?,
            age: Millis(reader.varint()?),
            last: reader.varint()?,
            gaps: Vec::new(),
        };
        for _ in 0..reader.varint()? {
            entry.gaps.push((reader.varint()?, reader.varint()?));
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// Writes the status of a queue partition.
pub fn put_part_status(out: &mut impl BufMut, status: &PartStatus) {
    out.put_flag(status.sealed);
    out.put_flag(status.held);
    out.put_varint(status.undelivered);
    out.put_varint(status.leased);
    out.put_varint(status.delayed);
    out.put_varint(status.dead_letters);
    out.put_varint(status.retained);
    put_channel(out, status.active);
    out.put_varint(status.pause.0);
}

/// Reads what [`put_part_status`] wrote.
///
/// # Errors
/// [`Truncated`] if the input ends early.
pub fn get_part_status(reader: &mut Reader<'_>) -> Result<PartStatus, Truncated> {
    Ok(PartStatus {
        sealed: reader.flag()?,
        held: reader.flag()?,
        undelivered: reader.varint()?,
        leased: reader.varint()?,
        delayed: reader.varint()?,
        dead_letters: reader.varint()?,
        retained: reader.varint()?,
        active: get_channel(reader)?,
        pause: PauseState(reader.varint()?),
    })
}

/// Writes the survey of a queue partition.
pub fn put_part_survey(out: &mut impl BufMut, survey: &PartSurvey) {
    put_part_status(out, &survey.status);
    for id in [survey.first_hold, survey.last_release] {
        out.put_varint(id.map_or(0, |id| id.saturating_add(1)));
    }
    out.put_flag(survey.has_undelivered);
    out.put_flag(survey.has_delayed);
    out.put_flag(survey.has_later_hold);
    for number in [
        survey.size.0,
        survey.size.1,
        survey.handover,
        survey.stream_end,
    ] {
        out.put_varint(number);
    }
    out.put_flag(survey.leaving_groups.is_some());
    if let Some(groups) = &survey.leaving_groups {
        put_numbers(out, groups.iter().copied());
    }
}

/// Reads what [`put_part_survey`] wrote.
///
/// # Errors
/// [`Truncated`] if the input ends early.
pub fn get_part_survey(reader: &mut Reader<'_>) -> Result<PartSurvey, Truncated> {
    Ok(PartSurvey {
        status: get_part_status(reader)?,
        first_hold: reader.varint()?.checked_sub(1),
        last_release: reader.varint()?.checked_sub(1),
        has_undelivered: reader.flag()?,
        has_delayed: reader.flag()?,
        has_later_hold: reader.flag()?,
        size: (reader.varint()?, reader.varint()?),
        handover: reader.varint()?,
        stream_end: reader.varint()?,
        leaving_groups: reader.flag()?.then(|| get_numbers(reader)).transpose()?,
    })
}

impl ExportedKeys {
    /// Writes the reply to an export.
    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_blob(&self.keys);
        put_cursor(out, self.next);
        out.put_flag(self.has_more);
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`Truncated`] if the input ends early.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, Truncated> {
        Ok(Self {
            keys: reader.blob()?.to_vec(),
            next: get_cursor(reader)?,
            has_more: reader.flag()?,
        })
    }
}

fn put_cursor(out: &mut impl BufMut, (time, name): KeyCursor) {
    out.put_varint(time.0);
    out.put_u128_le(name);
}

fn get_cursor(reader: &mut Reader<'_>) -> Result<KeyCursor, Truncated> {
    Ok((Millis(reader.varint()?), get_u128(reader)?))
}

fn put_numbers(out: &mut impl BufMut, numbers: impl ExactSizeIterator<Item = u32>) {
    out.put_varint(numbers.len() as u64);
    numbers.for_each(|number| out.put_u32_le(number));
}

fn get_numbers(reader: &mut Reader<'_>) -> Result<Vec<u32>, Truncated> {
    (0..reader.varint()?).map(|_| reader.u32()).collect()
}

fn put_channel(out: &mut impl BufMut, channel: Option<ConsumerChannel>) {
    out.put_flag(channel.is_some());
    if let Some((session, channel)) = channel {
        out.put_varint(session.0);
        out.put_u16_le(channel);
    }
}

fn get_channel(reader: &mut Reader<'_>) -> Result<Option<ConsumerChannel>, Truncated> {
    if !reader.flag()? {
        return Ok(None);
    }
    Ok(Some((SessionId(reader.varint()?), reader.u16()?)))
}
