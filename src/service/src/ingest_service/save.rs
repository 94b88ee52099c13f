//! Handles `SaveCursors`.

use stratalog::SeqId;
use stratalog::internal::{Advance, MAX_LIST_LEN, Save, SaveReport, Saved};
use tonic::Status;

use super::{Hooks, parse_collection, require_generation, reserved, to_failure};
use crate::error::{RpcResult, internal, invalid_argument};
use crate::state::State;
use crate::v1::saved::Outcome;
use crate::v1::{self, SaveCursorsRequest, SaveCursorsResponse};

/// Applies the parts of the saves that the caller's role allows, and reports the others in their results.
pub(super) fn save_cursors(
    state: &State,
    hooks: &dyn Hooks,
    request: &SaveCursorsRequest,
    is_admin: bool,
) -> RpcResult<SaveCursorsResponse> {
    if request.saves.len() > if request.may_wait { 1 } else { MAX_LIST_LEN } {
        return Err(invalid_argument(format!(
            "a request can have {MAX_LIST_LEN} saves, or one with may_wait"
        )));
    }
    let denial = |save: &v1::Save| {
        let cursor = &save.advance.as_ref()?.cursor;
        (!is_admin && hooks.is_reserved_cursor(cursor)).then(|| reserved("cursor", cursor))
    };
    let allowed = request.saves.iter().filter(|save| denial(save).is_none());
    let allowed: Vec<_> = allowed.map(|save| parse_save(save, is_admin)).collect::<RpcResult<_>>()?;
    let advanced = allowed.iter().filter(|save| save.advance.is_some());
    hooks.note_use(&Vec::from_iter(advanced.map(|save| save.stream)))?;
    let mut applied = state.ingest.admin().save_many(&allowed, request.may_wait)?.into_iter();

    let results = request.saves.iter().map(|save| match denial(save) {
        Some(status) => Ok(v1::Saved { outcome: Some(Outcome::Refusal(status.into())), is_repeated: false }),
        None => {
            let saved = applied.next().ok_or_else(|| internal("a save has no result"))?;
            encode_saved(saved, save.purge && !is_admin)
        }
    });
    Ok(SaveCursorsResponse { results: results.collect::<RpcResult<_>>()? })
}

fn encode_saved(saved: Saved, is_purge_denied: bool) -> RpcResult<v1::Saved> {
    let is_repeated = matches!(saved, Saved::Done(SaveReport { is_repeated: true, .. }));
    let outcome = match saved {
        Saved::Done(_) if is_purge_denied => Outcome::PurgeFailure(
            Status::permission_denied("purging requires a token with the admin role").into(),
        ),
        Saved::Done(report) => match report.purged {
            Ok(purged) => Outcome::PurgedLogOffset(purged.0),
            Err(error) => Outcome::PurgeFailure(to_failure(error)?),
        },
        Saved::Refused(error) => Outcome::Refusal(to_failure(error)?),
        Saved::Locked => Outcome::Locked(true),
    };
    Ok(v1::Saved { outcome: Some(outcome), is_repeated })
}

fn parse_save(save: &v1::Save, may_purge: bool) -> RpcResult<Save> {
    let advance = save.advance.clone().map(|v1::Advance { cursor, seq_id, generation }| {
        require_generation(generation).map(|generation| Advance { cursor, seq_id: SeqId(seq_id), generation })
    });
    Ok(Save {
        stream: parse_collection(&save.collection)?,
        advance: advance.transpose()?,
        purge: save.purge && may_purge,
    })
}
