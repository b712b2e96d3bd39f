import { loadMessages } from "@/app/actions";
import { Chat } from "@/components/chat";
import { openChat } from "@/lib/store";

export default async function Page({ params }: PageProps<"/chat/[id]">) {
  const { id } = await params;
  const source = {
    baseUrl: process.env.CONTEXTSTORE_PUBLIC_URL ?? "http://127.0.0.1:4000",
    prefix: process.env.CONTEXTSTORE_PREFIX ?? "",
    contextId: (await openChat(id)).id,
  };
  return <Chat key={id} id={id} source={source} first={await loadMessages(id)} />;
}
