import type { UIMessage } from "ai";
import { type ChatRequest, follow, respond } from "contextstore-client/ai-sdk";
import { after } from "next/server";
import { ask } from "@/lib/model";
import { openChat, PAGE, toolsOf } from "@/lib/store";

/** The messages and their live stream, for `useMessages`. */
export async function GET(request: Request, { params }: RouteContext<"/api/chats/[id]">) {
  return follow(await openChat((await params).id), request, PAGE);
}

/**
 * A question, an edit, a request for another answer, or an approval. The response says only whether
 * it is stored: all pages get the answer from the store, while it is written.
 */
export async function POST(request: Request, { params }: RouteContext<"/api/chats/[id]">) {
  // A form on another site cannot send this type.
  if (request.headers.get("Content-Type") !== "application/json") {
    return new Response("Send JSON.", { status: 415 });
  }
  const chat = await openChat((await params).id);
  const body: ChatRequest | null = await request.json().catch(() => null);
  if (!body?.message) return new Response("Send a message.", { status: 400 });
  if ([body.message.parts].flat().some(isRemoteFile)) {
    return new Response("Send the file, not its URL.", { status: 400 });
  }
  const response = await respond(chat, body, ask, { tools: await toolsOf(chat), waitUntil: after });
  if (!response.ok) return response;
  await response.body?.cancel(); // The page gets the answer from its stream of events.
  return new Response(null, { status: 204 });
}

/** The AI SDK would download it, so anyone could make this server call any address. */
function isRemoteFile(part: UIMessage["parts"][number] | undefined): boolean {
  return part?.type === "file" && !/^(data:|\/v1\/contexts\/)/.test(part.url);
}
