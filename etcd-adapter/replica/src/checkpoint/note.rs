//! The notes that adapters write into the journal about checkpoints. They do not change the
//! replicated state.

use proto::{JournalId, Position};

use etcd_state::command::Command;
use etcd_state::command::wire::{FieldReader, MalformedBytes, put_uint};

const MARKER: u8 = 64;
const CONTENT: u8 = 65;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointNoteCommand {
    /// The checkpoint holds the state after the entry with this note.
    Marker { checkpoint: JournalId },
    /// The adapter's content hash after the marker at this position. The note names the marker by
    /// its position, because the checkpoint's id would be ambiguous: a checkpoint's marker may be
    /// written twice, and the two markers would stand for different states.
    Content { marker: Position, hash: u128 },
}

impl CheckpointNoteCommand {
    pub fn command(self) -> Command {
        let mut body = Vec::new();
        let tag = match self {
            CheckpointNoteCommand::Marker { checkpoint } => {
                put_uint(&mut body, checkpoint.0);
                MARKER
            }
            CheckpointNoteCommand::Content { marker, hash } => {
                put_uint(&mut body, marker.0);
                body.extend_from_slice(&hash.to_be_bytes());
                CONTENT
            }
        };
        Command::Note {
            tag,
            body: body.into(),
        }
    }

    /// The note in a command. `None` if it is another command, or a note that this program does not
    /// know.
    pub fn read(command: &Command) -> Option<CheckpointNoteCommand> {
        let Command::Note { tag, body } = command else {
            return None;
        };
        // Ignore bytes after the known fields, because later versions may add fields.
        let mut reader = FieldReader::new(body.clone());
        let note = match *tag {
            MARKER => reader.uint().map(|id| CheckpointNoteCommand::Marker {
                checkpoint: JournalId(id),
            }),
            CONTENT => reader.uint().and_then(|marker| {
                let hash = reader.u128()?;
                Ok(CheckpointNoteCommand::Content {
                    marker: Position(marker),
                    hash,
                })
            }),
            _ => Err(MalformedBytes::Unknown("note")),
        };
        note.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_reads_back_as_it_was_written_and_ignores_what_follows() {
        for note in [
            CheckpointNoteCommand::Marker {
                checkpoint: JournalId(300),
            },
            CheckpointNoteCommand::Content {
                marker: Position(u64::MAX),
                hash: u128::MAX - 1,
            },
        ] {
            let Command::Note { tag, body } = note.command() else {
                panic!("{note:?}")
            };
            let longer = Command::Note {
                tag,
                body: [&body[..], b"more"].concat().into(),
            };
            assert_eq!(
                [
                    CheckpointNoteCommand::read(&note.command()),
                    CheckpointNoteCommand::read(&longer)
                ],
                [Some(note); 2]
            );
            let shorter = Command::Note {
                tag,
                body: body.slice(..1),
            };
            assert_eq!(CheckpointNoteCommand::read(&shorter), None);
        }
        assert_eq!(
            CheckpointNoteCommand::read(&Command::Note {
                tag: 99,
                body: "x".into()
            }),
            None
        );
    }
}
