import { listFacts } from "@/app/actions";
import { Memory } from "@/components/memory";
import { hasMemory } from "@/lib/store";

export default async function Page() {
  return <Memory isOn={await hasMemory()} first={await listFacts()} />;
}
