import { NotFound } from "contextstore-client";
import { notFound } from "next/navigation";
import { openChat } from "@/lib/store";

/** An attachment, through the app, so that the key stays on the server. */
export async function GET(request: Request, route: RouteContext<"/api/chats/[id]/files/[sha256]">) {
  const { id, sha256 } = await route.params;
  if (!/^[0-9a-f]{64}$/.test(sha256)) notFound();
  const chat = await openChat(id);
  try {
    // The node's headers keep a browser from running the file as a page of this app.
    return await chat.file(sha256, { range: request.headers.get("Range") });
  } catch (error) {
    if (error instanceof NotFound) notFound();
    throw error;
  }
}
