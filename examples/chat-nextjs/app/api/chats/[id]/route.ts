import type { UIMessage } from "ai";
import { type ChatRequest, follow, stop } from "contextstore-client/ai-sdk";
import { after } from "next/server";
import { answer, hasMemory, openChat, PAGE } from "@/lib/store";

/** The messages, their live stream and their files, for `useMessages`. */
export async function GET(request: Request, { params }: RouteContext<"/api/chats/[id]">) {
  const chat = await openChat((await params).id, "follow");
  return chat ? follow(chat, request, PAGE) : noSuchChat();
}

/** A question, an edit, a request for another answer, or an approval. */
export async function POST(request: Request, { params }: RouteContext<"/api/chats/[id]">) {
  // A form on another site cannot send this type.
  if (request.headers.get("Content-Type") !== "application/json") {
    return new Response("Send JSON.", { status: 415 });
  }
  const body: ChatRequest | null = await request.json().catch(() => null);
  if (!body?.message) return new Response("Send a message.", { status: 400 });
  if ([body.message.parts].flat().some(isRemoteFile)) {
    return new Response("Send the file, not its URL.", { status: 400 });
  }
  const chat = await openChat((await params).id, "create");
  return chat ? answer(chat, body, { remembers: await hasMemory() }, after) : noSuchChat();
}

/** End the answers that are being written. */
export async function DELETE(_: Request, { params }: RouteContext<"/api/chats/[id]">) {
  const chat = await openChat((await params).id, "write");
  return chat ? stop(chat) : noSuchChat();
}

const noSuchChat = () => new Response("There is no such chat.", { status: 404 });

/** The AI SDK would download it, so anyone could make this server call any address. */
function isRemoteFile(part: UIMessage["parts"][number] | undefined): boolean {
  return (
    part?.type === "file" && !/^(data:|\/api\/chats\/[\w-]+\?file=[0-9a-f]{64}$)/.test(part.url)
  );
}
