package klamm.testing;

import java.io.IOException;
import java.io.InputStream;
import java.nio.channels.Channels;
import java.nio.channels.FileChannel;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.LinkOption;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.nio.file.StandardOpenOption;
import java.nio.file.attribute.FileAttribute;
import java.nio.file.attribute.PosixFilePermissions;
import java.nio.file.attribute.UserPrincipal;
import java.util.Locale;

/** Finds the binary: the one that KLAMM_BIN names, or the jar's, which is unpacked once into the user's cache. */
final class Binary {
    private static final String PLATFORM = System.getProperty("os.name").toLowerCase(Locale.ROOT) + "-"
            + System.getProperty("os.arch").replace("amd64", "x86_64");
    private static final String RESOURCE = PLATFORM + "/klamm";
    private static final FileAttribute<?> PRIVATE =
            PosixFilePermissions.asFileAttribute(PosixFilePermissions.fromString("rwx------"));

    private static Path unpacked;

    private Binary() {}

    static boolean isAvailable() {
        return !variable("KLAMM_BIN").isEmpty() || Binary.class.getResource(RESOURCE) != null;
    }

    static synchronized String path() {
        if (!isAvailable()) {
            throw new KlammException("there is no binary for " + PLATFORM + "; add its jar, or set KLAMM_BIN");
        }
        if (!variable("KLAMM_BIN").isEmpty()) {
            return variable("KLAMM_BIN");
        }

        try (InputStream digest = Binary.class.getResourceAsStream(RESOURCE + ".sha256")) {
            if (unpacked == null || !Files.exists(unpacked)) {
                unpacked = folder(new String(digest.readAllBytes(), StandardCharsets.US_ASCII)).resolve("klamm");
            }
            if (!Files.exists(unpacked)) {
                unpack(unpacked);
            }
            return unpacked.toString();
        } catch (IOException error) {
            throw new KlammException("cannot unpack the binary (" + error + "); set XDG_CACHE_HOME", error);
        }
    }

    private static Path folder(String digest) throws IOException {
        String chosen = variable("XDG_CACHE_HOME");
        String home = System.getenv().getOrDefault("HOME", System.getProperty("user.home"));
        Path cache = chosen.isEmpty() ? Path.of(home, ".cache") : Path.of(chosen);
        Path folder = cache.resolve("klamm").resolve(digest);
        try {
            if (folder.isAbsolute() && canHoldPrograms(Files.createDirectories(folder, PRIVATE))) {
                return folder;
            }
        } catch (IOException readOnly) {
            // A container's user often has no home, so the fallback follows.
        }
        return Files.createDirectories(temporaryCache().resolve(digest), PRIVATE);
    }

    /** No file is executable on a noexec mount. */
    private static boolean canHoldPrograms(Path folder) throws IOException {
        Path probe = Files.createTempFile(folder, "probe-", "", PRIVATE);
        boolean isExecutable = Files.isExecutable(probe);
        Files.delete(probe);
        return isExecutable;
    }

    /** Anybody can create this name, so it counts only if it belongs to the owner of a new file. */
    private static Path temporaryCache() throws IOException {
        Path probe = Files.createTempFile("klamm-", "");
        UserPrincipal user = Files.getOwner(probe);
        Files.delete(probe);

        Path cache = Files.createDirectories(probe.resolveSibling("klamm-cache-" + user.getName()), PRIVATE);
        if (!Files.getOwner(cache, LinkOption.NOFOLLOW_LINKS).equals(user)) {
            throw new IOException(cache + " belongs to another user");
        }
        return cache;
    }

    /** Other JVMs may do this at the same time, so the file gets its name only when it is complete. */
    private static void unpack(Path binary) throws IOException {
        Path partial = Files.createTempFile(binary.getParent(), "partial-", "", PRIVATE);
        try {
            try (InputStream content = Binary.class.getResourceAsStream(RESOURCE);
                    FileChannel file = FileChannel.open(partial, StandardOpenOption.WRITE)) {
                content.transferTo(Channels.newOutputStream(file));
                file.force(true);
            }
            Files.move(partial, binary, StandardCopyOption.ATOMIC_MOVE);
        } finally {
            Files.deleteIfExists(partial);
        }
    }

    private static String variable(String name) {
        return System.getenv().getOrDefault(name, "");
    }
}
