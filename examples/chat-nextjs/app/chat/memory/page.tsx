import { listFacts } from "@/app/actions";
import { Memory } from "@/components/memory";
import { chooseModel } from "@/lib/model";
import { hasMemory } from "@/lib/store";

export default async function Page() {
  const budget = (await chooseModel().catch(() => undefined))?.settings.budget ?? undefined;
  return <Memory isOn={await hasMemory()} facts={await listFacts()} budget={budget} />;
}
