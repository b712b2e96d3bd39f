/** The chats that were active last, and those of their answers that have failed. */

import { addressOf } from "./address.ts";
import { ApiError, type ContextResponse, type ContextsResponse, getPage } from "./api.ts";
import { listContexts } from "./query.ts";
import { ago, count, moment, nameOf, number, percent } from "./words.ts";

const ROWS = 8;
/** Answers that were stored without a turn, as the gateway does, are found only by reading. */
const SEARCHED_CHATS = 20;
const SEARCHED_MESSAGES = 10;

export interface Recent {
  chat: ContextResponse;
  failed: { seq: number; ending: unknown; at: string }[];
}

const FAILED = "failed,abandoned";

/** The chats whose newest turn has failed or was abandoned. */
export function readFailed(): Promise<ContextsResponse> {
  return listContexts({ turn: FAILED });
}

/** Chats that are unchanged since `known` are not read again. */
export async function readRecent(known: Recent[]): Promise<Recent[]> {
  const { contexts } = await listContexts({});
  const read = async (chat: ContextResponse) =>
    known.find((old) => old.chat.id === chat.id && old.chat.updated_at === chat.updated_at) ?? {
      chat,
      failed: chat.turn ? [] : await failedAnswers(chat),
    };
  return Promise.all(contexts.slice(0, SEARCHED_CHATS).map(read));
}

async function failedAnswers({ id, last_seq }: ContextResponse): Promise<Recent["failed"]> {
  // A retry moves the failed answer to a branch of its own.
  const query = { before_seq: last_seq + 1, limit: SEARCHED_MESSAGES, branch: "all" };
  try {
    const { messages } = await getPage(id, query);
    return messages
      .map(({ seq, metadata, inserted_at }) => ({ seq, ending: metadata.ending, at: inserted_at }))
      .filter(({ ending }) => ending === "failed" || ending === "abandoned");
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return []; // It was purged just now.
    throw error;
  }
}

export function RecentChats({ recent }: { recent: Recent[] }) {
  return (
    <section class="table chats" tabIndex={0} aria-label="Recent chats">
      <h2>Recent chats</h2>
      <table>
        <thead>
          <tr>
            {["Chat", "User", "Messages", "Window", "Billed tokens", "Last activity"].map(
              (each) => (
                <th key={each}>{each}</th>
              ),
            )}
          </tr>
        </thead>
        <tbody>
          {recent.slice(0, ROWS).map(({ chat }) => (
            <Row key={chat.id} chat={chat} />
          ))}
        </tbody>
      </table>
    </section>
  );
}

function Row({ chat }: { chat: ContextResponse }) {
  const { id, metadata, used_tokens, token_budget } = chat;
  const billed = Object.values(chat.usage).reduce(
    (sum, each) => sum + each.input_tokens + each.output_tokens,
    0,
  );
  const time = chat.last_message_at ?? chat.created_at;
  return (
    <tr>
      <th scope="row">
        <a href={addressOf({ id })}>{nameOf(chat)}</a>
      </th>
      <td>{`${metadata.user ?? metadata.user_id ?? metadata.userId ?? "–"}`}</td>
      <td>{number(chat.last_seq)}</td>
      <td title={`${percent(used_tokens, token_budget)} of its budget`}>
        {count(used_tokens, "token")}
      </td>
      <td>{billed ? number(billed) : "–"}</td>
      <td title={moment(time)}>{ago(time)}</td>
    </tr>
  );
}

export function FailedAnswers({ recent, turns }: { recent: Recent[]; turns: ContextsResponse }) {
  const ofTurns = turns.contexts.map((chat) => ({
    chat,
    failed: [{ seq: chat.turn!.seq, ending: chat.turn!.state, at: chat.updated_at }],
  }));
  const rows = [...ofTurns, ...recent].flatMap(({ chat, failed }) =>
    failed.map(({ seq, ending, at }) => (
      <li key={`${chat.id} ${seq}`}>
        <b class="unwell">{ending === "failed" ? "Failed" : "Abandoned"}</b>
        <a href={addressOf({ id: chat.id, branch: seq, message: seq })}>{nameOf(chat)}</a>
        <span class="quiet">
          message {seq}, {moment(at)}
        </span>
      </li>
    )),
  );
  return (
    <section>
      <h2>Failed answers</h2>
      <p class="quiet">
        {rows.length || "None"} among the newest turns of all chats, and the other answers of the{" "}
        {SEARCHED_CHATS} newest chats.
        {turns.next_cursor && ` More of these: search for turn:${FAILED}`}
      </p>
      <ul class="attention">{rows}</ul>
    </section>
  );
}
