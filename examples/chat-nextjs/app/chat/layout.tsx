import type { ReactNode } from "react";
import { listChats } from "@/app/actions";
import { Shell } from "@/components/shell";
import { currentUser } from "@/lib/user";

export default async function Layout({ children }: { children: ReactNode }) {
  const { id, name } = await currentUser();
  return (
    <Shell user={id} name={name} first={await listChats()}>
      {children}
    </Shell>
  );
}
