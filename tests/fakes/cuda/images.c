/* Decide whether a card and its driver can load an image, by the rules of NVIDIA's compatibility guide.
 *
 * An image is PTX, a cubin, or a fat binary with several *forms* of one source file. Machine code for sm_86 runs on
 * the capabilities 8.6 to 8.9, under any driver of its toolkit's major version or a later one. PTX for sm_80 runs on
 * 8.0 and every later card, but only if the driver knows its version. Code for sm_90a runs only on 9.0, and code for
 * sm_100f only on 10.x.
 */

#include <elf.h>

#define FORMS_MAX 64
#define FAT_BINARY 0xBA55ED50
#define FAT_BINARY_WRAPPER 0x466243B1

typedef struct {
    int capability;  /* such as 86 */
    char variant;    /* 'a', 'f' or 0 */
    int ptx_version; /* such as 92, or 0 for machine code */
    int toolkit;     /* the major version of a cubin's assembler, or 0 if it is unknown */
} Form;

struct CUmod_st {
    Form forms[FORMS_MAX];
    int form_count;
    char *ptx; /* NULL unless the image is that text */
};

/* tests/real_vllm/kernels.py reads the same headers. */
typedef struct {
    uint32_t magic;
    uint16_t version, header_size;
    uint64_t size;
} FatHeader;

typedef struct {
    uint16_t kind, version;
    uint32_t header_size;
    uint64_t size, unused;
    uint16_t minor, major;
    uint32_t capability;
    uint64_t name, flags;
} FatEntry;

enum { FAT_PTX = 1, FAT_CUBIN = 2, FAT_VARIANT_A = 1 << 20, FAT_VARIANT_F = 1 << 21 };

static CUresult read_fat_binary(CUmodule module, const FatHeader *header)
{
    const char *next = (const char *)header + header->header_size, *end = next + header->size;
    while (next < end && module->form_count < FORMS_MAX) {
        const FatEntry *entry = (const FatEntry *)next;
        next += entry->header_size + entry->size;
        if (entry->kind != FAT_PTX && entry->kind != FAT_CUBIN)
            continue;
        module->forms[module->form_count++] = (Form){
            .capability = entry->capability,
            .variant = entry->flags & FAT_VARIANT_A ? 'a' : entry->flags & FAT_VARIANT_F ? 'f' : 0,
            .ptx_version = entry->kind == FAT_PTX ? entry->major * 10 + entry->minor : 0,
        };
    }
    return CUDA_SUCCESS;
}

/* Returns what follows `label` in the assembler's note, or an empty string. */
static const char *noted(const Elf64_Ehdr *elf, const char *label)
{
    const Elf64_Shdr *sections = (const Elf64_Shdr *)((const char *)elf + elf->e_shoff);
    for (const Elf64_Shdr *section = sections; section < sections + elf->e_shnum; section++) {
        if (section->sh_type != SHT_NOTE)
            continue;
        const char *found = memmem((const char *)elf + section->sh_offset, section->sh_size, label, strlen(label));
        if (found)
            return found + strlen(label);
    }
    return "";
}

static char variant_in(const char *after_number) { return *after_number == 'a' || *after_number == 'f' ? *after_number : 0; }

/* The layout of the flags has changed with version 8, which Blackwell and CUDA 13 use. */
static CUresult read_cubin(CUmodule module, const Elf64_Ehdr *elf)
{
    Form *form = &module->forms[module->form_count++];
    if (elf->e_ident[EI_ABIVERSION] < 8) {
        form->capability = elf->e_flags & 0xff;
        form->variant = elf->e_flags & 0x800 ? 'a' : 0;
        form->toolkit = elf->e_version / 10;
    } else {
        const char *target = noted(elf, "-arch sm_");
        form->capability = elf->e_flags >> 8 & 0xff;
        form->variant = variant_in(target + strspn(target, "0123456789"));
        form->toolkit = atoi(noted(elf, "release "));
    }
    return CUDA_SUCCESS;
}

static CUresult read_ptx(CUmodule module, const char *text)
{
    const char *version = strstr(text, ".version "), *target = strstr(text, ".target sm_");
    int major, minor;
    if (!version || !target || sscanf(version, ".version %d.%d", &major, &minor) != 2)
        return CUDA_ERROR_INVALID_PTX;
    char *after_number;
    int capability = strtol(target + strlen(".target sm_"), &after_number, 10);
    module->forms[module->form_count++] = (Form){capability, variant_in(after_number), major * 10 + minor, 0};
    module->ptx = strdup(text);
    return CUDA_SUCCESS;
}

static CUresult read_image(CUmodule *module, const void *image)
{
    *module = calloc(1, sizeof **module);
    if (*(const uint32_t *)image == FAT_BINARY_WRAPPER)
        image = ((const void *const *)image)[1];
    if (*(const uint32_t *)image == FAT_BINARY)
        return read_fat_binary(*module, image);
    return memcmp(image, ELFMAG, SELFMAG) ? read_ptx(*module, image) : read_cubin(*module, image);
}

/* CUDA 13.2 has PTX 9.2. CUDA 12.6 brought no new version, so 12.8 has 8.7. */
static int newest_ptx(void)
{
    int major = state.cuda / 1000, minor = state.cuda % 1000 / 10;
    return (major - 4) * 10 + minor - (major == 12 && minor >= 6);
}

static int suits(const Form *form, int capability)
{
    if (form->variant == 'a')
        return form->capability == capability;
    int is_for_later_cards = form->ptx_version && !form->variant;
    return form->capability <= capability && (is_for_later_cards || form->capability / 10 == capability / 10);
}

/* The driver prefers machine code, and then the form for the nearest card. */
static int preference(const Form *form) { return (form->ptx_version ? 0 : 1000) + form->capability; }

static CUresult choose_form(CUmodule module, const Form **best)
{
    const Device *card = card_of(current);
    int capability = card->capability_major * 10 + card->capability_minor;
    *best = capability ? NULL : module->forms; /* a test may leave the capability out */
    for (const Form *form = module->forms; form < module->forms + module->form_count; form++)
        if (suits(form, capability) && (!*best || preference(form) > preference(*best)))
            *best = form;
    if (!*best)
        return CUDA_ERROR_NO_BINARY_FOR_GPU;
    if ((*best)->ptx_version > newest_ptx())
        return CUDA_ERROR_UNSUPPORTED_PTX_VERSION;
    return (*best)->toolkit > state.cuda / 1000 ? CUDA_ERROR_INVALID_IMAGE : CUDA_SUCCESS;
}

static CUresult load(CUmodule module, const char *name, const Form **form)
{
    CUresult error = choose_form(module, form);
    if (error)
        null_gpu_report("refused %d %s", error, name);
    return error;
}
